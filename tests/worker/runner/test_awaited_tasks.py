"""A step that fails on a busy loop takes the tasks that it was awaiting with it, and no others."""

import asyncio
from contextvars import Context

import pytest

import dida
from dida.functions.link import AttemptContext
from dida.protocols.wire.records import StepMeta
from dida.worker.runner import messages as m
from dida.worker.runner.attempt import Attempt
from dida.worker.runner.loops import Loop
from dida.worker.runner.policy import operator_of
from dida.worker.runner.printing import Printed


class BusyLoop:
    def __init__(self):
        self.loop = Loop()
        self.outcomes = {}
        self.sent = 0
        self.may_send = asyncio.Event()
        self.start(asyncio.Event().wait)

    async def send(self):
        await self.may_send.wait()
        self.sent += 1

    def start(self, body):
        async def step() -> str:
            await body()
            return "ok"

        start = m.Start(1, "step", StepMeta("r1", ""), "", "", 5, 30, AttemptContext(), "objects")
        attempt = Attempt(start, None, Printed(), Context())
        operator = operator_of(dida.operator(step).__dida__, 30)
        self.loop.start(attempt, operator, lambda done: self.outcomes.update({attempt: done.outcome}))
        self.settle()
        return attempt

    def settle(self):
        for _ in range(20):
            self.loop.asyncio.run_until_complete(asyncio.sleep(0))

    def sent_after_failure(self, body):
        """Let a step fail, by a timeout unless it does so itself, and count what is sent afterwards."""
        attempt = self.start(body)
        if attempt not in self.outcomes:
            attempt.receive(m.End(1, "timeout"))
            self.settle()
        assert isinstance(self.outcomes[attempt], m.Failed)
        self.may_send.set()
        self.settle()
        return self.sent


@pytest.fixture
def busy():
    busy = BusyLoop()
    yield busy
    for task in asyncio.all_tasks(busy.loop.asyncio):
        task.cancel()
    busy.settle()
    busy.loop.asyncio.close()


async def fail():
    raise ConnectionError


async def gathers(work):
    try:
        await asyncio.gather(work, fail())
    finally:
        await asyncio.sleep(0)


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(gathers(work))


async def as_completed(work):
    for each in asyncio.as_completed([work, fail()]):
        await each


async def first_exception(work):
    tasks = map(asyncio.ensure_future, [work, fail()])
    done, _ = await asyncio.wait(list(tasks), return_when=asyncio.FIRST_EXCEPTION)
    done.pop().result()


async def in_background(work):
    asyncio.gather(work).add_done_callback(lambda future: None)
    await fail()


async def waited_earlier(work):
    await asyncio.wait([asyncio.ensure_future(work)], timeout=0)
    await fail()


AWAITING = [
    gathers,
    in_group,
    as_completed,
    first_exception,
    lambda work: work,
    lambda work: asyncio.gather(work, asyncio.sleep(60), return_exceptions=True),
    lambda work: gathers(asyncio.gather(work)),
    lambda work: asyncio.wait_for(gathers(work), 60),
    lambda work: asyncio.wait([asyncio.ensure_future(work)]),
]
NOT_AWAITING = [
    in_background,
    waited_earlier,
    asyncio.shield,
    lambda work: gathers(asyncio.shield(work)),
    lambda work: asyncio.shield(gathers(work)),
    lambda work: asyncio.shield(asyncio.gather(work, fail())),
]


@pytest.mark.parametrize("wait", AWAITING)
def test_awaited_tasks_are_cancelled(busy, wait):
    assert busy.sent_after_failure(lambda: wait(busy.send())) == 0


@pytest.mark.parametrize("wait", NOT_AWAITING)
def test_shielded_and_background_tasks_live_on(busy, wait):
    assert busy.sent_after_failure(lambda: wait(busy.send())) == 1


@pytest.mark.parametrize("wait", AWAITING)
def test_a_task_that_another_step_awaits_lives_on(busy, wait):
    shared = []

    async def share():
        shared.append(asyncio.create_task(busy.send()))
        await shared[0]

    other = busy.start(share)
    assert busy.sent_after_failure(lambda: wait(shared[0])) == 1
    assert busy.outcomes[other] == "ok"
