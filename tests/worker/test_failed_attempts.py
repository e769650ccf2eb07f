"""Which attempts a worker counts as failed, and how the report of their step carries them."""

import pytest

from dida.protocols.wire import grammar
from dida.protocols.wire.chains import Ended, Execute
from dida.protocols.wire.failed_attempts import FailedAttempt
from dida.protocols.wire.records import NO_MARK, Assignment, Meta
from dida.worker.core.effects import Attempt, Outcome, Report, RunnerLost, StepFailed
from dida.worker.core.reports import RESERVED_LINE_BYTES, Outcomes
from dida.worker.core.state import WorkerState
from dida.worker.core.step import StepMachine

WALL = 1000.0


def report_after(failure):
    """Return the report of a step that succeeds at its second attempt."""
    worker = WorkerState("w1", "life", lambda: 5.0, Outcomes())
    chain = (Assignment("a", 0, "w1", "host", 1),)
    request = Execute(meta=Meta("r1", "sc:1"), input="", next=0, size=1, chain=chain, left=60.0)
    worker.on_execute(request)
    work = StepMachine(worker, request, WALL, str).run()
    next(work)
    effect = work.throw(failure)
    while not isinstance(effect, Report):
        effect = work.send(Outcome("out", (), NO_MARK, ()) if isinstance(effect, Attempt) else None)
    assert isinstance(effect.message, Ended)
    return effect.message


def retried_error():
    failure = StepFailed("raised ValueError: no")
    failure.retries = 1
    return failure


def test_the_report_of_a_success_has_the_attempt_that_failed_before():
    assert report_after(retried_error()).failed_attempts == (FailedAttempt(WALL, "w1", "raised ValueError: no", 1),)


def test_a_retry_that_the_step_asks_for_is_no_failure():
    request = StepFailed("asked for a retry")
    request.retry_after = 1.0
    assert report_after(request).failed_attempts == ()


def test_the_first_crash_of_a_shared_process_blames_no_step():
    assert report_after(RunnerLost("lost its process")).failed_attempts == ()


@pytest.mark.parametrize(("room", "count"), [(10, 0), (1000, 1)])
def test_the_attempts_never_make_a_report_too_long_for_a_line(room, count):
    report = Ended(run="r1", chain=())
    outcomes = Outcomes(len(grammar.encode(report)) + RESERVED_LINE_BYTES + room)
    assert len(outcomes.with_attempts(report, (FailedAttempt(WALL, "w1", "x" * 200),)).failed_attempts) == count
