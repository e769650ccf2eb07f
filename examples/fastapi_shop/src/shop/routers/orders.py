from fastapi import APIRouter, HTTPException
from pydantic import BaseModel, PositiveInt

from ..dependencies import SessionDep
from ..models import Invoice, Order
from ..tasks import write_invoice

router = APIRouter(prefix="/orders")


class NewOrder(BaseModel):
    item: str
    count: PositiveInt = 1


@router.post("", status_code=202)
def create_order(new: NewOrder, session: SessionDep) -> dict[str, int]:
    session.add(order := Order(item=new.item, count=new.count))
    session.commit()
    write_invoice.enqueue(order.id)
    return {"id": order.id}


@router.get("/{order_id}/invoice")
def read_invoice(order_id: int, session: SessionDep) -> str:
    if (invoice := session.get(Invoice, order_id)) is None:
        raise HTTPException(404, "there is no such invoice yet")
    return invoice.text
