"""An interrupted run keeps its place under a limit until its worker says that the code has stopped."""

import pytest

from dida.errors import TimedOut, Unavailable
from dida.protocols.wire.chains import MAX_LINGER_SECONDS, STILL_RUNNING, CancelStep, Execute, Holding
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Cancel
from dida.scheduler.core import effects
from dida.scheduler.ledger.store.rows import CANCELLED, FAILED, QUEUED, RUNNING
from tools.harness.leaders import LeadingScheduler, Workers, failure_of

LIMITS = {
    "concurrency": ({"concurrency": 1}, {}),
    "per-key": ({"per_key": 1}, {"queue_key": "k"}),
    "unique": ({}, {"unique": "u"}),
}


class Scheduler(LeadingScheduler):
    def __init__(self, limits):
        self.replies = {}
        """Each worker's reply to a cancellation, unless it has nothing running."""
        super().__init__()
        self.ledger.answer(ChangeQueue("set", "default", **limits))

    def reply_to_cancellation(self, worker):
        return self.replies.get(worker, Ok())

    def begin(self, **options):
        """Start a run whose code will not stop, and return its id and its step."""
        run = self.submit("a", **options).id
        step = self.reply(self.asked(Execute)[-1])
        self.replies[step.assignment.worker] = Ok((), {STILL_RUNNING: True})
        return run, step

    def cancel(self, run):
        self.start(self.machine.requests.change(Cancel(run)))

    def phase(self, run):
        return self.ledger.job(run).phase

    def waiting_for(self, run):
        return self.machine.term.views.get(run).durable.waiting_for

    def wait(self, seconds):
        for _ in range(round(4 * seconds)):
            self.tick(0.25)


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("limit", LIMITS)
def test_a_cancelled_run_keeps_its_place_until_its_code_has_stopped(limit, fails_over):
    limits, options = LIMITS[limit]
    it = Scheduler(limits)
    old, step = it.begin(**options)
    it.cancel(old)
    assert it.performed(effects.FenceRun)
    new = it.submit("a", **options).id
    if fails_over:
        it.restart()
    it.wait(10)
    assert (it.phase(old), it.phase(new)) == (RUNNING, QUEUED)
    assert it.waiting_for(old) == f"its cancelled attempt to stop on {step.assignment.worker}"

    it.replies.clear()
    it.wait(1)
    assert (it.phase(old), it.phase(new), it.ledger.lingering) == (CANCELLED, RUNNING, {})


def test_a_new_leader_waits_for_the_workers_to_appear(monkeypatch):
    it = Scheduler({"concurrency": 1})
    old, _ = it.begin()
    it.cancel(old)
    everyone = dict(it.workers.there)
    monkeypatch.setattr(Workers, "all_reported", False)
    it.restart()
    it.workers.there = {}
    it.wait(5)
    it.workers.all_reported = True
    it.workers.there = everyone
    it.wait(5)
    assert it.phase(old) == RUNNING


def test_a_new_leader_expects_the_workers_of_its_predecessor():
    it = Scheduler({"concurrency": 1})
    old, _ = it.begin()
    it.cancel(old)
    it.wait(5)
    it.restart()
    it.wait(5)
    assert it.performed(effects.Introduce)[-1].expected == 2
    kinds = [type(each) for each in it.performed(effects.Introduce | effects.AskWorker)]
    assert kinds[0] is effects.Introduce


def test_a_run_past_its_deadline_keeps_its_place_too():
    it = Scheduler({"concurrency": 1})
    old, step = it.begin(run_deadline=2.0)
    it.wait(10)
    assert it.waiting_for(old) == f"its timed-out attempt to stop on {step.assignment.worker}"
    it.replies.clear()
    it.wait(1)
    assert it.phase(old) == FAILED


def test_a_run_shows_that_its_worker_waits_for_an_attempt_that_has_timed_out():
    it = Scheduler({"concurrency": 1})
    run, step = it.begin()
    worker, steps = step.assignment.worker, ((step.meta.run, 5.0, False),)
    it.report(Holding(worker, steps, lingering=(step.meta.run,)))
    assert it.waiting_for(run) == f"its timed-out attempt to stop on {worker}"
    it.report(Holding(worker, steps))
    assert it.waiting_for(run) == ""


def test_a_worker_that_never_answers_holds_the_place_for_a_limited_time():
    it = Scheduler({"concurrency": 1})
    old, step = it.begin()
    it.replies[step.assignment.worker] = TimedOut("no reply")
    it.cancel(old)
    it.wait(5)
    assert it.phase(old) == RUNNING
    for _ in range(round(MAX_LINGER_SECONDS / 2)):
        it.tick(2)
    assert it.phase(old) == CANCELLED


def test_a_step_that_was_handed_on_is_awaited_on_its_first_worker_too():
    it = Scheduler({"concurrency": 1})
    old = it.submit("a").id
    first = it.asked(Execute)[-1]
    it.tasks.resume(first, Unavailable("the connection was lost"))
    it.wait(1)
    assert it.reply(it.asked(Execute)[-1]).assignment.worker != first.worker
    it.replies[first.worker] = Ok((), {STILL_RUNNING: True})
    it.cancel(old)
    it.wait(10)
    assert it.waiting_for(old) == f"its cancelled attempt to stop on {first.worker}"
    it.replies.clear()
    it.wait(1)
    assert it.phase(old) == CANCELLED


def test_a_lost_worker_is_not_awaited():
    it = Scheduler({"concurrency": 1})
    old, step = it.begin()
    it.cancel(old)
    del it.workers.there[step.assignment.worker]
    it.wait(1)
    assert it.phase(old) == CANCELLED


@pytest.mark.parametrize("options", [{}, {"queue_key": "k"}])
def test_without_a_limit_no_worker_is_asked(options):
    it = Scheduler({})
    old, step = it.begin(**options)
    it.cancel(old)
    assert (it.phase(old), step.durable_step.exclusive, it.asked(CancelStep)) == (CANCELLED, False, [])


def test_a_failure_that_a_worker_reports_is_recorded_at_once():
    it = Scheduler({"concurrency": 1})
    run, step = it.begin()
    it.report(failure_of(step))
    assert (it.phase(run), it.asked(CancelStep)) == (FAILED, [])


def test_a_run_from_before_the_upgrade_ends_at_once():
    it = Scheduler({"concurrency": 1})
    it.ledger.jobs.format = 7
    old, step = it.begin()
    it.cancel(old)
    assert (it.phase(old), step.durable_step.exclusive) == (CANCELLED, False)
