"""The leader waits for a running thread only after another branch has failed, and only for a limited time."""

import pytest

import dida
from dida.scheduler.ledger.life import cancellation
from tests.functions.support import accepted

WORLD = {}


@pytest.fixture(autouse=True)
def d(dida_client):
    WORLD.update(d=dida_client, mails=[])
    return dida_client


@dida.task(retries=0)
def ends(fails: bool) -> None:
    if fails:
        raise ValueError("no such address")


@dida.task
def mail(seconds: float) -> None:
    WORLD["d"].system.durable.settle()  # the other branch ends meanwhile
    WORLD["d"].system.durable.advance(seconds)
    WORLD["mails"].append(seconds)


@dida.flow
async def races(flow: dida.Flow, seconds: float, fails: bool) -> None:
    await flow.first(flow.call(mail, seconds), flow.call(ends, fails))


def phase_of_mail(run):
    run.outcome()
    return run.children().children[0]["phase"]


@pytest.mark.parametrize(
    ("seconds", "fails", "phase"),
    [(1, True, "done"), (3, True, "cancelled"), (1, False, "cancelled")],
)
def test_a_running_thread_counts_after_a_failure_if_it_ends_in_time(monkeypatch, seconds, fails, phase):
    monkeypatch.setattr(cancellation, "MAX_LINGER_SECONDS", 2)
    assert phase_of_mail(races.enqueue(seconds, fails)) == phase


def test_a_call_that_has_not_begun_does_not_begin():
    @dida.flow
    async def gathers(flow: dida.Flow) -> None:
        await flow.gather(flow.call(ends, True), flow.call(mail, 1))

    assert gathers.enqueue().outcome().state == "failed"
    assert WORLD["mails"] == []


def test_nothing_is_waited_for_until_every_worker_can_tell_a_partial_result(d):
    with accepted(d, is_old=True):
        d.resume_queue("default")
        assert phase_of_mail(races.enqueue(1, True)) == "cancelled"
