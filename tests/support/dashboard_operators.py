"""Operators whose runs stay in each of the states that the dashboard shows."""

import asyncio
from dataclasses import dataclass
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
