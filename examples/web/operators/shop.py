"""The shop's tasks. The web app enqueues them, and workers run them."""

from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

import dida


@dataclass
class Order:
    item: str
    count: int


@dataclass
class Receipt:
    id: UUID
    placed_at: datetime
    left: int


def send_confirmation(order: Order, idempotency_key: str) -> None:
    """Stands for a call to a mail service."""
    print(f"confirming {order} as {idempotency_key}")  # noqa: T201


@dida.task
def restock(ctx: dida.Context, item: str, count: int) -> int:
    """Add to an item's stock."""
    return ctx.state.update(f"stock/{item}", int, lambda stock: stock + count, default=0)


@dida.task(retries=3, retry_on=ConnectionError)
def place(ctx: dida.Context, order: Order) -> Receipt:
    """Take an order from the stock and confirm it."""

    def take(stock: int) -> int:
        if not 0 < order.count <= stock:
            raise dida.NonRetryable(f"cannot take {order.count} of {stock} {order.item}")
        return stock - order.count

    left = ctx.state.update(f"stock/{order.item}", int, take, default=0)
    send_confirmation(order, ctx.idempotency_key)
    return Receipt(ctx.uuid(), ctx.started_at, left)
