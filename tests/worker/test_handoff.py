"""Where a request goes when the next worker does not take it, and which scheduler a worker obeys."""

import pytest
from msgspec.structs import replace

from dida.errors import TimedOut, Unavailable, Unreachable
from dida.protocols.wire.chains import Completed, DurableStep, Execute, Reassign, ReportTo
from dida.protocols.wire.messages import FIRST, Epoch, Fenced, Ok
from dida.protocols.wire.records import NO_MARK, Assignment, Meta
from dida.worker.core.effects import Ask, Fence, Offer, Outcome, Report
from dida.worker.core.handoff import Handoff
from dida.worker.core.reports import Outcomes
from dida.worker.core.state import WorkerState
from dida.worker.core.step import StepMachine
from dida.worker.core.timing import Timing

CHAIN = tuple(Assignment("a", position, f"w{position + 1}", "host", position + 1) for position in range(3))
REQUEST = Execute(meta=Meta("r1", "old:1"), input="", next=1, size=3, chain=CHAIN, left=60.0)


@pytest.fixture
def worker():
    return WorkerState("w1", "life", lambda: 0.0, Outcomes())


def offers(worker, problem, scheduler):
    """Return the first three offers of a hand-off that all meet that problem. `scheduler` answers `reassign`."""
    work, result, found = Handoff(worker, REQUEST).send(), None, []
    while len(found) < 3:
        try:
            effect = work.throw(result) if isinstance(result, Exception) else work.send(result)
        except StopIteration:
            break
        result = None
        if isinstance(effect, Offer):
            found.append(effect.request)
            result = problem
        elif isinstance(effect, Ask):
            assert isinstance(effect.message, Reassign)
            result = scheduler
    return found


def test_the_scheduler_names_another_worker_and_its_new_epoch_fences_the_old_one(worker):
    named = Ok(("w9", "host", "9", "2"), {"epoch": [1, "sc"]})
    sent = [(each.assignment.worker, each.epoch, each.ask) for each in offers(worker, TimedOut(), named)]
    assert sent[:2] == [("w2", FIRST, False), ("w9", Epoch(1, "sc"), True)]


def test_without_a_scheduler_the_other_workers_of_the_route_are_tried_and_then_the_sender(worker):
    assert [each.assignment.worker for each in offers(worker, Unreachable(), Unreachable())] == ["w2", "w3", "w1"]


def test_without_a_scheduler_a_worker_that_may_have_the_step_is_only_asked_whether_it_has(worker):
    sent = [(each.assignment.worker, each.repeated) for each in offers(worker, TimedOut(), Unreachable())]
    assert sent == [("w2", False), ("w2", True), ("w2", True)]


def test_a_worker_does_not_begin_a_step_that_it_is_only_asked_about(worker):
    with pytest.raises(Unavailable):
        worker.on_execute(replace(REQUEST, repeated=True))


def test_a_worker_follows_the_highest_term_and_refuses_lower_ones(worker):
    for url, term in (("new:1", 2), ("old:1", 1)):
        worker.leader.on_report(ReportTo(url, term=term))
    assert worker.leader.url == "new:1"
    with pytest.raises(Unavailable):
        worker.on_execute(replace(REQUEST, durable_step=DurableStep("r1", term=1)))
    assert worker.on_execute(replace(REQUEST, durable_step=DurableStep("r1", term=2)))[1] is not None


def test_a_step_whose_journal_has_expired_fails_instead_of_repeating_its_updates(worker):
    durable_step = DurableStep("r1", term=1, updates=1)
    request = replace(
        REQUEST, next=0, size=1, chain=CHAIN[:1], epoch=Epoch(1, "sc"), ask=True, durable_step=durable_step
    )
    worker.on_execute(request)
    work = StepMachine(worker, request, 0.0, str).run()
    assert isinstance(next(work), Fence)
    effect = work.send([Fenced()])
    assert isinstance(effect, Report)
    assert "has expired" in effect.message.reason


def test_a_step_is_handed_on_as_planned_if_no_scheduler_chooses_the_next_worker(worker):
    worker.timing = Timing(choose_after=0.0)
    work = StepMachine(worker, REQUEST, 0.0, str).run()
    next(work)
    assert isinstance(work.send(Outcome("output", (), NO_MARK, ())), Ask)
    assert isinstance(work.throw(Unreachable()).message, Completed)
    assert next(work).to.worker == "w3"


def test_a_new_scheduler_hears_of_the_steps_that_a_worker_has(worker):
    worker.on_execute(REQUEST)
    assert [each.message.request for each in worker.on_scheduler("old:1")] == [REQUEST]
