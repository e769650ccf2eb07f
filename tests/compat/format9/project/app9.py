"""The code whose runs are in the data of format 9."""

import time
from contextlib import suppress

import dida


@dida.task(queue="api", retries=1)
def sync(ctx: dida.Context, is_refused: bool) -> str:
    if is_refused and ctx.attempt == 1:
        raise dida.Retry(after="1d", hold=True)
    return "synced"


@dida.task(queue="later")
def push(events: list[str]) -> str:
    return " ".join(events)


@dida.task
def price(ctx: dida.Context) -> int:
    return ctx.state.get("price", int)


@dida.task(atomic=True)
def book(ctx: dida.Context, name: str, entry: str) -> None:
    ctx.state.update(name, list[str], lambda entries: [*entries, entry], default=[])


@dida.flow
async def ship(flow: dida.Flow, name: str, cents: int) -> None:
    await flow.call(book, name, f"reserve {cents}")
    flow.on_failure(book, name, f"release {cents}")
    flow.publish("cents", cents)
    await flow.signal("go")


@dida.flow
async def order(flow: dida.Flow, name: str) -> int:
    cents = await flow.call(price)
    await flow.options(queue="later").call(book, name, f"bill {cents}")
    await flow.call(ship, name, cents)
    return cents


@dida.flow
async def approval(flow: dida.Flow) -> str:
    answer = "expired"
    with suppress(TimeoutError):
        answer = await flow.signal("answer", str, timeout=0.01)
    await flow.options(queue="later").call(book, "approval", answer)
    return f"{answer}, then {await flow.signal('answer', str)}"


@dida.task
def linger(ctx: dida.Context) -> None:
    ctx.state.set("lingers", True)
    time.sleep(300)


@dida.flow
async def give_up(flow: dida.Flow) -> None:
    await flow.signal("fail")
    raise ValueError("given up")


@dida.flow
async def race(flow: dida.Flow) -> None:
    await flow.gather(flow.call(linger), flow.call(give_up))
