"""The operators of test_flows.py."""

import asyncio
import time
from pathlib import Path

import dida


@dida.operator
def double(n: int) -> int:
    return 2 * n


@dida.operator
def note(ctx: dida.Context, key: str, what: str) -> None:
    ctx.state.update(key, list[str], lambda notes: [*notes, what], default=[])


@dida.flow
async def parent(flow: dida.Flow, n: int) -> int:
    return sum(await flow.map(double, range(n, n + 10)))


@dida.flow
async def gate(flow: dida.Flow) -> int:
    return await flow.signal("open", int)


@dida.operator
def book(ctx: dida.Context, path: str) -> None:
    note(ctx, path, "begun")
    while not Path(path).exists():
        time.sleep(0.01)
    note(ctx, path, "booked")


@dida.operator
def unbook(ctx: dida.Context, path: str) -> None:
    note(ctx, path, "unbooked")


@dida.flow
async def trip(flow: dida.Flow, path: str) -> None:
    flow.on_failure(note, path, "apologised")
    await flow.options(undo=unbook).call(book, path)


@dida.flow
async def foreign(flow: dida.Flow, seconds: int) -> None:
    await asyncio.sleep(seconds)


@dida.flow
async def endless(flow: dida.Flow) -> None:
    while True:
        pass


@dida.flow
async def impure(flow: dida.Flow, path: str) -> int:
    number = int(Path(path).read_text())  # noqa: ASYNC240 - the mistake under test
    return await flow.call(double, number) + await flow.signal("open", int)


@dida.operator
def blob() -> str:
    return "x" * 500_000


@dida.flow
async def hoard(flow: dida.Flow) -> None:
    flow.on_failure(note, "hoard", "compensated")
    while True:
        await flow.call(blob)
