"""A checkout that leaves no stock reserved and no card charged unless it completes."""

from dataclasses import dataclass
from datetime import timedelta

import dida

from .provider import payments  # noqa: TID252 - works on workers and in tests


@dataclass
class Order:
    id: str
    items: dict[str, int]


@dida.task(atomic=True)  # all items or none
def reserve(ctx: dida.Context, order: Order) -> None:
    for item, count in order.items.items():
        left = ctx.state.get(f"stock/{item}", int, default=0)
        if left < count:
            raise dida.NonRetryable(f"{item} is sold out")
        ctx.state.set(f"stock/{item}", left - count)


@dida.task(retries=5, timeout=20)
def charge(ctx: dida.Context, order: Order) -> str:
    return payments().charge(order.id, idempotency_key=ctx.idempotency_key)


@dida.flow
async def checkout(flow: dida.Flow, order: Order) -> str:
    await flow.options(undo=release).call(reserve, order)
    flow.on_failure(void_payment, order.id)  # first: a charge that times out may still go through
    payment = await flow.call(charge, order)
    if not await flow.signal("approved", bool, timeout=timedelta(days=3)):
        raise dida.NonRetryable("rejected")
    return payment


@dida.task(atomic=True, retries=10)
def release(ctx: dida.Context, order: Order) -> None:
    for item, count in order.items.items():
        ctx.state.set(f"stock/{item}", ctx.state.get(f"stock/{item}", int) + count)


@dida.task(retries=10)
def void_payment(ctx: dida.Context, order_id: str) -> None:
    payments().void(order_id, idempotency_key=ctx.idempotency_key)
