"""The wait for a thread after another branch's failure reaches into nested branches, and goes before compensations."""

import pytest

import dida
from dida.scheduler.ledger.life import cancellation

DONE = []
WORLD = {}


@pytest.fixture(autouse=True)
def d(dida_client):
    DONE.clear()
    WORLD.update(d=dida_client, is_broken=True)
    return dida_client


@dida.task(retries=0)
def check() -> None:
    if WORLD["is_broken"]:
        raise ValueError("no such address")


@dida.task
def mail(seconds: float) -> None:
    WORLD["d"].system.durable.settle()  # the other branch fails meanwhile
    WORLD["d"].system.durable.advance(seconds)
    DONE.append("mail")


@dida.task
def apologize() -> None:
    DONE.append("apologize")


def test_a_retry_does_not_repeat_a_thread_of_a_nested_branch():
    @dida.flow
    async def nested(flow: dida.Flow) -> None:
        await flow.gather(flow.map(mail, [1]), flow.call(check))

    run = nested.enqueue()
    assert (run.outcome().state, DONE) == ("failed", ["mail"])
    WORLD["is_broken"] = False
    assert (run.retry().value(), DONE) == (None, ["mail"])


def test_a_compensation_of_the_workflow_waits_for_a_thread_beyond_the_time_limit(monkeypatch):
    @dida.flow
    async def compensates(flow: dida.Flow) -> None:
        flow.on_failure(apologize)
        await flow.gather(flow.call(mail, 3), flow.call(check))

    monkeypatch.setattr(cancellation, "MAX_LINGER_SECONDS", 2)
    assert (compensates.enqueue().outcome().state, DONE) == ("failed", ["mail", "apologize"])
