"""The code whose runs are in the data of format 2. Several flows depend on what release 0.2 got wrong."""

from contextvars import ContextVar
from pathlib import Path

import pydantic

import dida

BRANCH = ContextVar("branch", default="")


class Order(pydantic.BaseModel):
    discount: int = pydantic.Field(0, validation_alias="Discount")


class Cents(pydantic.BaseModel):
    price: int

    @pydantic.field_validator("price")
    @classmethod
    def from_euros(cls, price):
        return 100 * price


@dida.operator
def note(ctx: dida.Context, key: str, what: str) -> str:
    ctx.state.update(key, list[str], lambda notes: [*notes, what], default=[])
    return what


@dida.operator
def thumbnail(path: str) -> str:
    return path


@dida.operator
def price(order: Order) -> int:
    return order.discount


@dida.operator
def offer() -> Order:
    return Order(Discount=30)


@dida.operator
def weigh(item: Cents) -> None:
    pass


@dida.operator
def refund(cents: pydantic.PositiveInt) -> int:
    return cents


@dida.operator
def deliver() -> None:
    if not Path("open").exists():
        raise ConnectionError


@dida.flow
async def values(flow: dida.Flow, item: Cents) -> str:
    await flow.call(weigh, item)
    seen = f"{(await flow.call(offer)).discount} {await flow.call(refund, -5)}"
    await flow.call(note, "values", seen)
    await flow.signal("go")
    return seen


@dida.flow
async def contexts(flow: dida.Flow, again: bool) -> list[str]:
    async def branch(name):
        BRANCH.set(name)
        await flow.call(thumbnail, name)
        return await flow.call(note, "contexts", BRANCH.get())

    seen = await flow.gather(branch("a"), branch("b"))
    if again:
        await flow.signal("go")
        flow.restart(False)
    return seen


@dida.flow
async def order(flow: dida.Flow) -> str:
    await flow.signal("decide")
    chosen = await flow.first(flow.signal("approve", str), flow.signal("withdraw", str))
    await flow.call(note, "order", chosen)
    await flow.signal("go")
    return chosen


@dida.flow
async def saga(flow: dida.Flow) -> None:
    flow.on_failure(note, "saga", "undone")
    await flow.signal("go")
    raise dida.NonRetryable("no")


@dida.flow
async def sale(flow: dida.Flow) -> None:
    await flow.call(note, "sale", "billed")
    try:
        await flow.call(deliver)
    except dida.StepFailed:
        await flow.call(note, "sale", "paid back")
        raise
