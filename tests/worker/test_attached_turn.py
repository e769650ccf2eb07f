"""The turn that follows a step holds back the step's report, and must not make it miss its deadline."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.functions.flows.sessions import Sessions
from dida.protocols.wire.chains import DurableStep, Execute
from dida.protocols.wire.flows import TURN_WAIT, Event, Turn, Turned
from dida.protocols.wire.records import NO_MARK, Assignment, Meta
from dida.worker.core.effects import Outcome, Report, TakeTurn
from dida.worker.core.reports import Outcomes
from dida.worker.core.state import WorkerState
from dida.worker.core.step import StepMachine
from dida.worker.server.turn_driver import TurnDriver


def after_the_step(worker, left):
    """Return the machine's work, and its first effect after a step has succeeded."""
    turn = Turn("flow", "main", "1.0", 1, (Event("result", 1000.0, 0),))
    request = Execute(
        meta=Meta(run="child~0.0", scheduler="localhost:1"),
        input="",
        next=0,
        size=1,
        chain=(Assignment("step", 0, "w1", "localhost", 2),),
        left=left,
        flexible=True,
        durable_step=DurableStep(run="child", position=0, previous="", term=1, turn=turn),
    )
    worker.on_execute(request)
    work = StepMachine(worker, request, 0.0, str).run()
    next(work)
    return work, work.send(Outcome("output", (), NO_MARK, ()))


@pytest.fixture
def worker():
    return WorkerState("w1", "life", lambda: 0.0, Outcomes())


def test_a_step_that_is_close_to_its_deadline_is_reported_at_once(worker):
    _, effect = after_the_step(worker, left=0.2)
    assert isinstance(effect, Report)


@pytest.mark.parametrize(
    ("fields", "reported"), [(None, None), ({}, {"time": 1000.0}), ({"time": 1000.5}, {"time": 1000.5})]
)
def test_the_report_has_the_time_that_the_flow_saw(worker, fields, reported):
    work, effect = after_the_step(worker, left=60.0)
    assert isinstance(effect, TakeTurn)
    assert work.send(fields).message.turned == reported


def test_the_report_waits_only_briefly_for_a_slow_flow(worker):
    clock, answers = Clock(), []
    driver = TurnDriver(clock, worker, None, SimpleNamespace(answer=lambda turn: Deferred()), None)
    driver.take_soon(Turn("flow", "main"), None, answers.append)
    assert not answers
    clock.pump([TURN_WAIT, 0.1])
    assert answers == [None]


def test_a_flow_that_has_taken_a_turn_does_not_take_another_one_of_that_number():
    """The leader has then dropped the commands of the first, so the flow has seen a result that is not recorded."""
    sessions = Sessions()
    attached = Turn("flow", "main", "1.0", 1, (Event("result", 1000.0, 0),))
    sessions.keep(attached, SimpleNamespace(closed=False, bytes=0), Turned())
    assert sessions.take(Turn("flow", "main", "1.0", 1, (Event("signal", 1000.0),))) is None
