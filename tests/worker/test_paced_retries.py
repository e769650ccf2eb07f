"""Where a step waits for a short retry."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from twisted.internet.task import Clock

from dida.protocols.wire.chains import DurableStep, ReportTo
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.records import Meta
from dida.worker.core.attempts import Attempts
from dida.worker.core.budget import Budget
from dida.worker.core.effects import Ask, Attempt, Pause, RunnerLost, StepFailed
from dida.worker.core.state import WorkerState
from tests.support.runs import step_request


def fail_once(paced=False, leaving=False, kind=StepFailed):
    """Return what the worker does after an attempt has failed with a backoff of 0.1 s."""
    request = replace(step_request(Meta("r1", "host:2")), durable_step=DurableStep("r1", 1, paced=paced))
    worker = WorkerState("w1", "life", lambda: 0.0, Mock(), leaving=leaving)
    work = Attempts(worker, request, Budget(request, 0.0)).execute()
    next(work)
    failure = kind("no")
    failure.retries, failure.backoff = 1, 0.1
    return work.throw(failure)


def test_a_short_retry_waits_on_its_worker():
    assert fail_once(paced=False) == Pause(0.1)


def test_it_waits_in_the_ledger_if_its_key_or_operator_has_a_rate():
    with pytest.raises(StepFailed) as caught:
        fail_once(paced=True)
    assert caught.value.postponement.seconds == 0.1


def test_a_stopping_worker_leaves_the_next_attempt_to_another():
    with pytest.raises(StepFailed) as caught:
        fail_once(leaving=True)
    assert (caught.value.postponement.seconds, caught.value.postponement.failures) == (0.1, 1)


def test_a_runner_that_a_stop_ends_is_not_counted_in_the_ledger():
    assert fail_once(leaving=True, kind=RunnerLost) == Pause(0.0)


def begin(now=lambda: 0.0, failures=0, **durable_step):
    request = step_request(Meta("r1", "host:2"))
    request = replace(request, durable_step=DurableStep("r1", 1, **durable_step), failures=failures)
    worker = WorkerState("w1", "life", now, Mock())
    work = Attempts(worker, request, Budget(request, 0.0)).execute()
    next(work)
    return worker, work


def fail(work):
    failure = StepFailed("no")
    failure.retries, failure.backoff, failure.max_backoff = 10, 0.1, 0.1
    return work.throw(failure)


@pytest.mark.parametrize(("attempt_seconds", "pauses"), [(2.0, 4), (0.55, 7)])
def test_short_backoffs_stay_on_the_worker_four_times_or_for_four_seconds(attempt_seconds, pauses):
    clock = Clock()
    _, work = begin(clock.seconds, local_retries=4)
    for _ in range(pauses):
        clock.advance(attempt_seconds)
        assert fail(work) == Pause(0.1)
        clock.advance(0.09)
        next(work)
    clock.advance(attempt_seconds)
    with pytest.raises(StepFailed) as caught:
        fail(work)
    assert caught.value.postponement.failures == pauses + 1


def test_a_step_that_has_returned_to_its_queue_gets_those_seconds_no_more():
    _, work = begin(failures=5, local_retries=4)
    with pytest.raises(StepFailed) as caught:
        fail(work)
    assert caught.value.postponement.failures == 6


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_permit_counts_only_under_the_leader_that_gave_it(has_new_leader):
    worker, work = begin(limited=True)
    fail(work)
    assert isinstance(next(work), Ask)
    assert work.send(Ok(("1.5",))) == Pause(1.5)
    if has_new_leader:
        worker.leader.on_report(ReportTo("host:3", term=2))
        next(work)
    assert isinstance(next(work), Ask if has_new_leader else Attempt)
