"""Operators whose runs stay in each of the states that the dashboard shows."""

import asyncio
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Literal

import dida
from dida.functions.warnings import warn


@dataclass
class Order:
    customer: str
    cents: int
    items: dict[str, int]
    shipping: Literal["standard", "express"] = "standard"
    gift: bool = False
    note: str | None = None


@dida.operator
def quote(order: Order) -> Order:
    """Check an order."""
    return order


@dida.operator
def kind_of(value) -> str:
    return type(value).__name__


@dida.operator
async def reserve(item: str) -> str:
    """Set an item aside."""
    if item == "777":
        raise dida.NonRetryable("sold out")
    return item


@dida.operator
def upload(path: str) -> str:
    return Path(path).read_text()


@dida.operator(retries=1, backoff=0.01, timeout=120)
async def export(ctx: dida.AsyncContext, name: str) -> None:
    if ctx.attempt == 1:
        raise ConnectionError("the warehouse is offline")
    ctx.progress(3, 8)
    await asyncio.sleep(120)


@dida.flow
async def restock(flow: dida.Flow, count: int) -> int:
    return len(await flow.map(reserve, list(map(str, range(count))), concurrency=100, return_exceptions=True))


@dida.flow
async def checkout(flow: dida.Flow, item: str) -> bool:
    """Reserve an item and wait for approval."""
    await flow.call(reserve, item)
    await flow.call(restock, 3)
    return await flow.signal("approved", bool, timeout=3 * 86_400)


@dida.flow
async def publish(flow: dida.Flow, path: str) -> str:
    try:
        return await flow.call(upload, path)
    except dida.StepFailed:
        await flow.call(reserve, "withdrawn")
        warn("the upload was withdrawn")
        raise


@dida.task
def greet(name: str = "world") -> str:
    return f"hello {name}"


@dida.task
def describe(
    text: str, limit: int | None = 10, title: str = "none", sizes: list[int] | None = None, day: date | None = None
) -> str:
    return repr((text, limit, title, sizes, day and str(day)))


@dida.task(retries=0)
def fail(why: str = "") -> None:
    raise ValueError(why)


@dida.task(retries=5, backoff=600, max_backoff=600)
def back_off() -> None:
    raise ConnectionError("busy")


@dida.task(retries=1, backoff=0.01)
def fetch(ctx: dida.Context) -> None:
    print("fetching")  # noqa: T201
    if ctx.attempt == 1:
        raise ConnectionError(f"Max retries exceeded {'with url ' * 40}(Connection refused)")


@dida.task
def complete(prompt: str, max_tokens: int) -> dict[str, int]:
    return {"tokens": max_tokens + 1}


@dida.flow
async def approval(flow: dida.Flow) -> bool:
    return await flow.signal("approved", bool)


@dida.flow
async def delegate(flow: dida.Flow) -> bool:
    return await flow.call(approval)


@dida.operator
def refused() -> None:
    raise dida.Retry(after="1h", hold=True)
