"""The operators of test_contexts.py."""

import asyncio
import decimal
import time
from contextvars import ContextVar
from dataclasses import dataclass, field
from uuid import uuid4

import dida

TENANT = ContextVar("tenant", default="nobody")


def enter(name, precision=3):
    TENANT.set(name)
    decimal.getcontext().prec = precision


def current():
    return [TENANT.get(), decimal.getcontext().prec]


@dida.operator
def login(name: str) -> None:
    enter(name)


@dida.operator
async def login_async(name: str) -> None:
    enter(name)


@dida.operator
def who() -> list:
    return current()


@dida.operator
async def who_async() -> list:
    return current()


@dida.flow
async def branches(flow) -> list:
    async def branch(name, precision):
        enter(name, precision)
        await flow.call(who)
        return current()

    enter("outer", 28)
    return [*await flow.gather(branch("a", 3), branch("b", 4)), current()]


class Pool:
    """Like a connection pool, it serves its users from a background task."""

    def __init__(self):
        self.requests = asyncio.Queue()
        self.task = asyncio.create_task(self.serve())

    async def serve(self):
        while True:
            value, reply = await self.requests.get()
            reply.set_result(value)

    async def close(self):
        self.task.cancel()


@dida.resource
def pool():
    return Pool()


@dida.operator(timeout=20)
async def query(n: int) -> int:
    pool().requests.put_nowait((n, reply := asyncio.get_running_loop().create_future()))
    return await asyncio.wait_for(reply, 10)


@dida.operator(retries=2, retry_on=ConnectionError, backoff=0)
async def settle(names: list[str]) -> str:
    async def fail(name):
        raise {"final": dida.NonRetryable, "passing": ConnectionError, "other": KeyError, "stop": dida.Stop}[name](name)

    async with asyncio.TaskGroup() as group:
        for name in names:
            group.create_task(fail(name))


@dida.operator(retries=1, backoff=0)
def slow_failure() -> None:
    time.sleep(0.05)  # so that the client is waiting by then
    raise ValueError("x" * 480 + " the end")


@dida.flow
async def inner(flow) -> None:
    await flow.call(slow_failure)


@dida.flow
async def outer(flow) -> None:
    await flow.call(inner)


@dataclass
class Payment:
    what: str
    id: str = field(default_factory=lambda: uuid4().hex)


def _checked(attempt, payment):
    """A retry that stores another id than the first attempt fails as not deterministic."""
    if attempt < 3:
        raise ConnectionError
    return payment.id


@dida.operator(retries=2, backoff=0)
def pay(ctx, payment: Payment) -> str:
    ctx.state.set(ctx.run, payment.id)
    return _checked(ctx.attempt, payment)


@dida.operator(retries=2, backoff=0, isolation="process")
def pay_isolated(ctx, payment: Payment) -> str:
    return pay(ctx, payment)


@dida.operator(retries=2, backoff=0)
async def pay_async(ctx, payment: Payment) -> str:
    await ctx.state.set(ctx.run, payment.id)
    return _checked(ctx.attempt, payment)
