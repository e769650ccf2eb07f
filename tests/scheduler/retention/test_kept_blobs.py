"""A blob is needed while an open run, a retryable run or a schedule refers to it, or a result can be read."""

import pytest

from dida.blobs.references import PREFIX
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeSchedule
from dida.protocols.wire.runs import Run
from dida.scheduler.core.blobs import named_blobs, result_blobs
from dida.scheduler.executions.failure import Failure
from dida.scheduler.ledger.ended.retention import MAX_AGE
from dida.scheduler.ledger.store.rows import (
    CANCELLED,
    COMPENSATING,
    DONE,
    FAILED,
    PARKED,
    QUEUED,
    RUNNING,
    WAITING,
    Job,
)
from tools.harness.leaders import LeadingScheduler

DIGEST = "a" * 64
BLOB = f"{PREFIX}text:{DIGEST}:5"
OPEN = [QUEUED, RUNNING, WAITING, PARKED, COMPENSATING]


def leader_with(*jobs):
    it = LeadingScheduler()
    for job in jobs:
        job.ended = 0.0 if job.phase in OPEN else it.wall()
        it.ledger.table.put(job)
    it.ledger.table.flush()
    return it


@pytest.mark.parametrize("phase", [*OPEN, FAILED, CANCELLED, DONE])
def test_a_run_needs_its_blob_until_it_succeeds_and_then_as_a_result(phase):
    it = leader_with(Job("run", BLOB, ("a",), phase=phase))
    assert (DIGEST in named_blobs(it.machine)) == (phase != DONE)
    assert (DIGEST in result_blobs(it.machine)) == (phase == DONE)


@pytest.mark.parametrize("phase", [*OPEN, FAILED, CANCELLED, DONE])
def test_a_successful_call_needs_its_blob_until_its_workflow_succeeds(phase):
    it = leader_with(Job("flow", "", ("main",), phase=phase), Job("call", BLOB, ("a",), phase=DONE, parent="flow"))
    assert (DIGEST in named_blobs(it.machine)) == (phase != DONE)
    assert not result_blobs(it.machine)


def test_an_open_call_needs_its_blob_although_its_workflow_has_succeeded():
    it = leader_with(Job("flow", "", ("main",), phase=DONE), Job("call", BLOB, ("a",), phase=RUNNING, parent="flow"))
    assert named_blobs(it.machine) == {DIGEST}


def test_a_successful_workflow_needs_its_blobs_while_a_compensation_can_be_retried():
    undo = Job("undo", "", ("a",), phase=FAILED, parent="flow", undoing=True, failure=Failure("no"))
    it = leader_with(Job("flow", BLOB, ("main",), phase=DONE), undo)
    assert not named_blobs(it.machine)
    it.ledger.jobs.compensations.note_failure(undo)
    assert named_blobs(it.machine) == {DIGEST}


def test_a_schedule_needs_its_blob_until_it_is_deleted():
    it = LeadingScheduler()
    it.ledger.answer(ChangeSchedule("set", "nightly", operators=("a",), input=BLOB, every=86_400.0))
    it.tick(1)
    assert named_blobs(it.machine) == {DIGEST}
    it.ledger.answer(ChangeSchedule("delete", "nightly"))
    it.tick(1)
    assert not named_blobs(it.machine)


def test_a_plain_run_needs_its_blob_while_it_is_open_and_as_a_result_for_seven_days():
    it = LeadingScheduler()
    it.start(it.machine.submit(Run(BLOB, ("a",))))
    assert named_blobs(it.machine) == {DIGEST}

    it.end(it.reply(it.asked(Execute)[0]))
    assert not named_blobs(it.machine)
    for age, digests in ((MAX_AGE - 1, {DIGEST}), (MAX_AGE + 1, set())):
        it.machine.election.environment.clock.earliest = lambda age=age: it.wall() + age
        assert result_blobs(it.machine) == digests
