"""A durable step is neither repeated nor failed because a worker, the scheduler or the storage is slow."""

import pytest

from dida.errors import TIMED_OUT, UNAVAILABLE, DidaError, Unavailable
from dida.protocols.wire.chains import HOP_TIMEOUT, Execute
from dida.protocols.wire.messages import Error, Ok
from dida.scheduler.core.effects import AskLedger, FenceRun, Introduce
from dida.scheduler.ledger.queueing.rates import MAX_FAILOVER_PAUSE_SECONDS, Starts
from tests.scheduler.core.support import executions, inherited, phase, running_id, wait
from tools.harness.leaders import LeadingScheduler


@pytest.fixture
def leader():
    return LeadingScheduler()


def answer(leader, reply):
    leader.tasks.resume(leader.asked(Execute)[-1], reply)
    leader.settle()


def test_a_step_stays_with_a_live_worker_that_is_slow_to_accept_it(leader):
    job = leader.submit("a")
    for _ in range(15):
        leader.tick(HOP_TIMEOUT)
        answer(leader, DidaError(TIMED_OUT))
    answer(leader, Ok())
    wait(leader, 100)
    (first,) = executions(leader)
    leader.end(first.request)
    assert job.phase == "done"


def test_a_step_leaves_a_worker_that_answers_nothing_but_pings(leader):
    leader.submit("a")
    for _ in range(24):
        answer(leader, DidaError(TIMED_OUT))
    leader.tick()
    assert len({each.worker for each in executions(leader)}) == 2


@pytest.mark.parametrize("fields", [{}, {"ended": True}])
def test_a_step_that_is_reported_late_is_not_repeated(leader, fields):
    id, request = inherited(leader, late=3)
    wait(leader, 2)
    answer(leader, DidaError(TIMED_OUT))
    answer(leader, Ok((), fields))
    wait(leader, 20)
    leader.end(request)
    assert (phase(leader, id), executions(leader)) == ("done", [])


@pytest.mark.parametrize(("reply", "seconds"), [(Error(UNAVAILABLE), 1), (Ok((), {"ended": True}), 32)])
def test_a_step_that_its_worker_no_longer_has_is_executed_again(leader, reply, seconds):
    _, request = inherited(leader, late=3)
    wait(leader, 2)
    answer(leader, reply)
    wait(leader, seconds)
    (again,) = executions(leader)
    assert again.request.epoch > request.epoch


def test_a_step_is_not_repeated_because_its_worker_had_restarted_before_it(leader):
    _, request = inherited(leader)
    leader.workers.lost_at[request.assignment.worker] = leader.now() - 3
    wait(leader, 2)
    answer(leader, Ok())
    wait(leader, 5)
    assert not executions(leader)


def test_a_step_is_not_lost_while_the_new_leader_connects_to_its_worker(leader):
    _, request = inherited(leader)
    del leader.workers.there[request.assignment.worker]
    leader.workers.all_reported = False
    wait(leader, 4)
    assert not executions(leader)
    leader.workers.all_reported = True
    wait(leader, 1)
    assert executions(leader)


def test_an_outcome_outlasts_an_outage_of_the_storage_that_must_verify_it(leader):
    id, request = inherited(leader)
    leader.delay(FenceRun)
    replies = leader.end(request)
    for _ in range(20):
        leader.answer(leader.to_storage[0], Unavailable("no storage"))
        wait(leader, 10)
    leader.release()
    assert (phase(leader, id), replies, executions(leader)) == ("done", [Ok()], [])


def test_the_time_without_a_storage_does_not_count_against_the_default_deadline(leader):
    id, request = running_id(leader)
    leader.delay(AskLedger)
    wait(leader, 200)
    leader.release()
    wait(leader, 100)
    leader.end(request)
    assert phase(leader, id) == "done"


@pytest.mark.parametrize(("deadline", "outcome"), [(None, "running"), (120, "failed")])
def test_a_stall_of_the_scheduler_counts_only_against_a_deadline_that_the_user_has_set(leader, deadline, outcome):
    id, _ = running_id(leader, run_deadline=deadline)
    leader.clock.advance(200)
    leader.machine.on_stall(200)
    wait(leader, 2)
    assert phase(leader, id) == outcome


def test_a_live_worker_may_be_late_with_an_outcome_but_not_for_ever(leader):
    id, _ = running_id(leader)
    wait(leader, 140)
    assert phase(leader, id) == "running"
    wait(leader, 15)
    assert phase(leader, id) == "failed"


def test_a_step_whose_worker_was_lost_gets_its_whole_default_deadline_again(leader):
    _, request = running_id(leader)
    wait(leader, 100)
    leader.workers.lost_at[request.assignment.worker] = leader.now()
    wait(leader, 1)
    assert executions(leader)[1].request.left == request.limit


def test_a_new_leader_expects_as_many_workers_as_the_last_one_had_if_it_inherits_steps(leader):
    leader.restart()
    assert leader.performed(Introduce)[-1].expected == 0
    running_id(leader)
    leader.restart()
    assert leader.performed(Introduce)[-1].expected == 2


def test_a_worker_that_was_lost_just_before_a_long_stall_is_not_forgotten(leader):
    _, request = running_id(leader)
    leader.workers.lost_at[request.assignment.worker] = leader.now()
    leader.clock.advance(200)
    leader.machine.on_stall(200)
    wait(leader, 2)
    assert len(executions(leader)) == 2


def test_a_stall_does_not_hold_back_a_rate_for_as_long_again():
    starts = Starts(0.0)
    starts.set("a", 100.0)  # noted after a stall from 5 to 100, before the stalled commit has ended
    starts.postpone(5.0, 95.0)
    assert 100.0 <= starts.last("a") <= 100.0 + MAX_FAILOVER_PAUSE_SECONDS
