"""Operators that emit, publish, log and reply, for the tests of the command line, the gateway and the dashboard."""

import logging
import sys

import dida


@dida.operator
def says(ctx, text: str) -> None:
    sys.stdout.write(f"{text}\n")
    logging.getLogger("shop").warning(text)
    ctx.emit(text)


@dida.operator(retries=1, backoff=0.01)
def stutters(ctx) -> None:
    ctx.emit(f"attempt {ctx.attempt}")
    if ctx.attempt == 1:
        raise ConnectionError


@dida.operator
def floods(ctx, count: int) -> None:
    for _ in range(count):
        ctx.emit("x" * 60_000)


@dida.flow
async def tally(flow, text: str) -> int:
    """Publishes and emits a text, and then adds up requests until one is 0."""
    flow.publish("text", text)
    await flow.call(says, text)
    total = 0
    while True:
        flow.publish("total", total)
        request = await flow.request("add", int)
        total += request.value
        request.reply(total)
        flow.emit({"total": total})
        if not request.value:
            return total


@dida.operator(atomic=True)
def awaits_stock(ctx) -> None:
    if not ctx.state.get("stock", int, default=0):
        raise dida.Wait


@dida.flow
async def changing(flow) -> None:
    await flow.signal("old name")
