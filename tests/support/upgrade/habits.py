"""Workflows with the mistakes and the values that release 0.13.0 let pass. Each has them before and after a signal."""

import functools
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from zoneinfo import ZoneInfo

import pydantic

import dida


class Patch(pydantic.BaseModel):
    name: str = ""
    age: int = 0


class Price(pydantic.BaseModel):
    cents: int

    def due(self) -> int:
        return self.cents


class Sale(Price):
    def due(self) -> int:
        return self.cents // 2


@dida.task
def square(number: int) -> int:
    return number * number


@dida.task
def echo(value):
    return value


@dida.task
def colliding():
    return {1: "number", "1": "string"}


@dida.task
def patch() -> Patch:
    return Patch(name="Ada")


@dida.task
def price() -> Price:
    return Sale(cents=100)


@dida.task
def nine() -> datetime:
    return datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


@dida.task(retries=1, backoff=0.01)
def bill(ctx: dida.Context) -> str:
    charged = ctx.once("charge", str.upper, "ada" if ctx.attempt == 1 else "bob")
    if ctx.attempt == 1:
        raise OSError
    return charged


@dida.task(atomic=True, retries=0)
def sell(ctx: dida.Context) -> bool:
    with ThreadPoolExecutor() as pool:
        return bool(pool.submit(square.enqueue, 2).result())


guarded = functools.wraps(square)(lambda number: square(number))


async def notify(flow):
    await flow.call(square, 1)


async def mistakes(flow):
    len([flow.call(square, 5)])
    return [await flow.map(square, {2, 3, 100}), square(4), await flow.call(bill), await flow.call(sell)]


async def values(flow):
    """Pass on what has arrived, so that a replay diverges if it arrives differently."""
    seen = [
        sorted((await flow.call(patch)).model_fields_set),
        (await flow.call(price)).due(),
        str((await flow.call(nine)).tzinfo),
        await flow.call(echo, "1.10"),
        await flow.call(echo, b"raw"),
        await flow.call(colliding),
    ]
    return await flow.call(echo, seen)


@dida.flow
async def habits(flow: dida.Flow) -> list:
    notify(flow)
    before = [await mistakes(flow), await values(flow), repr(await flow.signal("version"))]
    await flow.call(echo, before)
    flow.publish("waits", True)
    await flow.signal("go")
    return [before[:2], [await mistakes(flow), await values(flow)]]
