"""The turn that follows an inline step holds back the step's report, and must not make it miss its deadline."""

import pytest

from dida.chains.messages import Execute, Parent
from dida.chains.records import NO_MARK, Assignment, Meta
from dida.chains.worker.effects import Outcome, Report, TakeTurn
from dida.chains.worker.reports import Outcomes
from dida.chains.worker.state import WorkerState
from dida.chains.worker.step import StepMachine
from dida.wire.flows import INLINE, Event, Turn


def after_the_step(worker, flexible):
    """Return the machine's work, and its first effect after an inline step has succeeded."""
    turn = Turn("flow", "main", "1.0", 1, (Event("result", 0.0, 0, name=INLINE),))
    request = Execute(
        meta=Meta(run="child~0.0", scheduler="localhost:1"),
        input="",
        next=0,
        size=1,
        chain=(Assignment("step", 0, "w1", "localhost", 2),),
        left=2.0,
        flexible=flexible,
        parent=Parent(run="child", position=0, previous="", term=1, turn=turn),
    )
    worker.on_execute(request)
    work = StepMachine(worker, request, 0.0, str).run()
    next(work)
    return work, work.send(Outcome("output", (), NO_MARK, ()))


@pytest.fixture
def worker():
    return WorkerState("w1", "life", lambda: 0.0, Outcomes())


def test_a_step_with_a_deadline_of_its_own_is_reported_at_once(worker):
    _, effect = after_the_step(worker, flexible=False)
    assert isinstance(effect, Report)


def test_the_default_deadline_stands_still_during_the_turn(worker):
    _work, effect = after_the_step(worker, flexible=True)
    (budget,) = worker.budgets
    assert isinstance(effect, TakeTurn)
    assert (budget.left(now=30.0), budget.changed) == (2.0, True)
