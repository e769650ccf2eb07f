"""The functions of test_functions.py, which a worker loads, too."""

from __future__ import annotations

import asyncio
import socket
import time
from dataclasses import dataclass
from pathlib import Path

import dida
from dida import operator as op


@dataclass
class Line:
    item: str
    count: int


@dida.operator
def greet(ctx: dida.Context, name: str) -> str:
    """Count a visit."""
    return f"Hello {name}, visit {ctx.state.update(f'visits/{name}', int, lambda n: n + 1, default=0)}"


@op(name="Scale")
def scale(line: Line, *, by: int = 2) -> Line:
    return Line(line.item, line.count * by)


@dida.operator
async def on_asyncio(ctx: dida.AsyncContext, line: Line) -> int:
    await asyncio.sleep(0)
    await ctx.state.set(line.item, line)
    return (await ctx.state.get(line.item, Line)).count


@dida.operator(loop="twisted")
async def on_twisted(ctx: dida.AsyncContext, n: int) -> int:
    return await ctx.state.get("nothing", int, default=n + 1)


def misbehave(ctx, how):
    ctx.state.set(f"stamp/{ctx.run}", [ctx.started_at, ctx.uuid(), ctx.random.random(), ctx.idempotency_key])
    if how == "stop":
        raise dida.Stop(ctx.started_at.year)
    if ctx.attempt < 3:
        raise {"flaky": ConnectionError, "other": KeyError, "final": dida.NonRetryable}[how](ctx.attempt)
    return ctx.attempt


@dida.operator(retries=2, retry_on=(ConnectionError, dida.Error), backoff=0.01)
def in_thread(ctx, how: str) -> int:
    return misbehave(ctx, how)


@dida.operator(retries=2, retry_on=(ConnectionError, dida.Error), backoff=0.01, isolation="process")
def in_process(ctx, how: str) -> int:
    return misbehave(ctx, how)


@dida.operator
def until_cancelled(ctx: dida.Context, path: str) -> None:
    ctx.progress(1, 4)
    while not ctx.cancelled:
        time.sleep(0.01)
    Path(path).touch()


@dida.operator(isolation="process")
def until_killed(ctx: dida.Context, path: str) -> None:
    until_cancelled(ctx, path)


@dida.operator(retries=3)
def unencodable():
    return object()


@dida.operator
def unsupported(connection: socket.socket) -> None:
    pass


def forgotten():
    pass
