"""Operators of the transaction tests. Each takes a prefix, and moves money from PREFIXa to PREFIXb."""

import asyncio
import os
import sys
import time
from uuid import uuid4

import dida


def move(tx, at):
    tx.update(f"{at}a", int, lambda n: n - 1, default=0)
    return tx.update(f"{at}b", int, lambda n: n + 1, default=0)


async def move_async(tx, at):
    await tx.update(f"{at}a", int, lambda n: n - 1, default=0)
    return await tx.update(f"{at}b", int, lambda n: n + 1, default=0)


@dida.operator
def plain(ctx: dida.Context) -> int:
    return ctx.storage.transact(lambda tx: move(tx, ctx.input))


@dida.operator(isolation="process")
def plain_isolated(ctx: dida.Context) -> int:
    return plain(ctx)


@dida.operator
async def plain_async(ctx: dida.AsyncContext) -> int:
    return await ctx.storage.transact(lambda tx: move_async(tx, ctx.input))


@dida.operator(atomic=True)
def atomic(ctx: dida.Context) -> int:
    return move(ctx.state, ctx.input)


@dida.operator(atomic=True, isolation="process")
def atomic_isolated(ctx: dida.Context) -> int:
    return atomic(ctx)


@dida.operator(atomic=True)
async def atomic_async(ctx: dida.AsyncContext) -> int:
    await asyncio.gather(*(ctx.state.get(ctx.input + key, object, default=0) for key in "aba"))
    return await move_async(ctx.state, ctx.input)


@dida.operator(atomic=True, loop="twisted")
async def atomic_twisted(ctx: dida.AsyncContext) -> int:
    return await move_async(ctx.state, ctx.input)


@dida.operator(atomic=True)
def erratic(ctx: dida.Context) -> str:
    token = uuid4().hex
    ctx.state.get(token, object, default=None)
    ctx.state.set("token", token)
    atomic(ctx)
    return token


@dida.operator(atomic=True, retries=1, backoff=0.001)
def raises(ctx: dida.Context) -> None:
    raise ValueError(atomic(ctx))


@dida.operator(atomic=True)
def stops(ctx: dida.Context) -> None:
    raise dida.Stop([atomic(ctx)])


@dida.operator(atomic=True)
def bypasses(ctx: dida.Context) -> None:
    ctx.storage.write(ctx.input + "a", "1")


@dida.operator(atomic=True)
def audit(ctx: dida.Context) -> int:
    return sum(ctx.state.get(ctx.input + key, int, default=0) for key in "ab")


@dida.operator(atomic=True)
def long_output(ctx: dida.Context, size: int) -> str:
    ctx.state.set("long", "x" * 500_000)
    return '"' * size


@dida.operator(atomic=True, timeout=0.3)
def hurried(ctx: dida.Context) -> int:
    return atomic(ctx)


@dida.operator(atomic=True, timeout=1)
def stalls(ctx: dida.Context) -> int:
    """Its thread hangs between the commit and the step's end, so the attempt times out."""

    def stall(frame, event, argument):
        if event == "return" and frame.f_code.co_name == "process_record":
            sys.setprofile(None)
            time.sleep(2)

    sys.setprofile(stall)
    return atomic(ctx)


@dida.operator(atomic=True, timeout=0.1)
def late(ctx: dida.Context) -> None:
    atomic(ctx)
    time.sleep(0.3)


@dida.operator(retries=1, isolation="process")
def both_groups(ctx: dida.Context, keys: list[str]) -> list[int]:
    counts = [ctx.storage.transact(lambda tx, k=key: tx.update(k, int, lambda n: n + 1, default=0)) for key in keys]
    if ctx.attempt == 1:
        os._exit(1)
    return counts


@dida.operator(atomic=True)
def long_commit(ctx: dida.Context, at: str) -> str:
    ctx.state.set(at, "x" * 950_000)
    return "x" * 120_000
