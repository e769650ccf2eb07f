import dida

from .database import SessionLocal
from .models import Invoice, Order

PRICE = 4


@dida.task(retries=3)
def write_invoice(order_id: int) -> str:
    """Write the invoice of an order, or replace it."""
    with SessionLocal.begin() as session:
        order = session.get_one(Order, order_id)
        text = f"{order.count} x {order.item}: {order.count * PRICE} EUR"
        session.merge(Invoice(order_id=order_id, text=text))
    return text
