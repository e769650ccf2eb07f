"""A retry that holds its queue."""

from datetime import UTC, datetime
from email.utils import format_datetime

import pytest

import dida
from dida.errors import InvalidValue
from dida.process.clock import time_of_day
from dida.protocols.wire.durable import ChangeQueue, ListQueues, Retry
from dida.protocols.wire.runs import Cancel
from dida.scheduler.ledger.store.rows import Postponed
from tools.harness.ledgers import StoredLedger


class Held(StoredLedger):
    def __init__(self, *seconds):
        super().__init__()
        self.answer(ChangeQueue("set", "q"))
        self.holders = [self.submit(queue="q") for _ in seconds]
        self.advance()
        for run, wait in zip(self.holders, seconds, strict=True):
            row = Postponed(run, self.wall + wait, "429", since=self.wall, kind="holding", holding_since=self.wall)
            self.jobs.on_postponed(self.jobs.all[run], row, 1, 0)
        self.other = self.submit(queue="q")
        assert self.advance() == []

    @property
    def shown(self):
        queue = self.answer(ListQueues()).object["queues"][1]
        return queue.get("held_by"), queue.get("held_until", self.wall) - self.wall


def test_a_hold_outlasts_a_failover_and_ends_with_its_last_holder():
    it = Held(60, 10)
    elsewhere = it.submit()
    assert it.advance(20) == [elsewhere]
    it.fail_over()
    assert (it.advance(), it.shown) == ([], (it.holders[0], 40))
    assert it.advance(40) == [*it.holders, it.other]
    assert it.shown == (None, 0)


@pytest.mark.parametrize("lift", [Cancel, Retry])
def test_cancelling_or_retrying_a_run_lifts_only_its_own_hold(lift):
    it = Held(60, 10)
    it.answer(lift(it.holders[0]))
    assert (it.advance(), it.shown) == ([], (it.holders[1], 10))
    assert it.other in it.advance(10)


def test_a_resume_lifts_all_holds_for_good_and_the_holders_go_on_waiting():
    it = Held(60, 10)
    it.answer(ChangeQueue("resume", "q"))
    assert it.advance() == [it.other]
    it.fail_over()
    later = it.submit(queue="q")
    assert it.advance() == [later]
    assert it.advance(10) == it.holders[1:]


def test_the_end_of_a_hold_does_not_end_a_pause():
    it = Held(10)
    it.answer(ChangeQueue("pause", "q"))
    assert it.advance(20) == []


@dida.task(queue="api")
def refused(ctx: dida.Context, times: int, seconds: float) -> float:
    if ctx.attempt <= times:
        raise dida.Retry(after=seconds, hold=True)
    return ctx.started_at.timestamp()


def queue_of(client):
    return next(each for each in client.queues() if each.name == "api")


def test_a_task_holds_its_queue_in_a_test(dida_client):
    holder = dida_client.submit(refused, 1, 600)
    other = dida_client.submit(refused, 0, 0)
    assert queue_of(dida_client).held_by == holder.id
    assert holder.id in other.status().waiting_for
    dida_client.advance(599)
    assert other.status().phase == "queued"
    dida_client.advance(2)
    assert (other.status().phase, queue_of(dida_client).held_by) == ("done", None)


@pytest.mark.parametrize(("seconds", "is_named"), [(500, True), (7200, False)])
def test_the_status_names_only_a_run_that_holds_again_and_again(dida_client, seconds, is_named):
    holder = dida_client.submit(refused, 100, seconds)
    scheduler = dida_client.system.durable
    dida_client.advance(3500)
    assert not scheduler.ledger.jobs.postponed.hold_notes(scheduler.wall())
    dida_client.advance(200)
    assert (holder.id in "".join(scheduler.ledger.jobs.postponed.hold_notes(scheduler.wall()))) == is_named
    holder.cancel()
    assert not scheduler.ledger.jobs.postponed.hold_notes(scheduler.wall())


def test_a_hold_waits_for_the_ledgers_format(dida_client, monkeypatch):
    ledger = dida_client.system.durable.ledger
    monkeypatch.setattr(ledger, "follow_cluster", lambda: None)
    ledger.jobs.format = 8
    holder = dida_client.submit(refused, 1, 600)
    assert queue_of(dida_client).held_by is None
    assert "hold=True needs ledger format 9" in holder.status()["warnings"][0]


def test_after_takes_both_forms_of_retry_after():
    soon = datetime.fromtimestamp(time_of_day() + 100, UTC)
    assert dida.Retry("120").after == 120
    for text in (format_datetime(soon, usegmt=True), soon.ctime(), soon.strftime("%A, %d-%b-%y %H:%M:%S GMT")):
        assert 90 < dida.Retry(text).after <= 100
    assert dida.Retry("Wed, 21 Oct 2015 07:28:00 GMT").after == 0
    assert dida.Retry("Wed, 21 Oct 2015 07:28:00 GMT", hold=True).after == 1
    with pytest.raises(InvalidValue):
        dida.Retry("at 12:00")
