"""A stopping worker gets the runs that its steps await, or hears that they wait in vain."""

import pytest

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.runs import CallInfo, Run
from tests.scheduler.core.support import Stopping


@pytest.mark.parametrize("queue", ["default", "serial"])
def test_only_the_awaited_run_starts_on_the_stopping_worker(queue):
    leader = Stopping()
    leader.set_queue(name="serial", concurrency=1)
    other, child = leader.submit("b"), leader.submit("b", queue=queue)
    assert not leader.is_hopeless(child)
    request = leader.request_of(child)
    assert (request.assignment.worker, request.durable_step.lender, other.phase) == (
        "w1",
        leader.parent.execution_id,
        "queued",
    )


def test_an_awaited_workflow_gets_its_turn_there():
    leader = Stopping()
    leader.is_hopeless(leader.submit("main"))
    assert [each.worker for each in leader.asked(Turn)] == ["w1"]


@pytest.mark.parametrize("obstacle", ["the deadline", "a pause", "the concurrency"])
def test_a_reserved_worker_gives_no_hope_to_a_run_that_cannot_start(obstacle):
    leader = Stopping()
    if obstacle == "a pause":
        leader.set_queue("pause")
    if obstacle == "the concurrency":
        leader.set_queue(concurrency=1)
    assert leader.is_hopeless(leader.submit("b"), lends=obstacle != "the deadline")
    assert len(leader.asked(Execute)) == 1


def test_a_run_that_another_worker_serves_goes_there():
    leader = Stopping()
    leader.set_queue(name="urgent")
    child = leader.submit("b", queue="urgent")
    assert not leader.is_hopeless(child)
    assert leader.request_of(child).assignment.worker == "w2"


def test_the_leader_knows_which_runs_come_from_a_stopping_worker():
    leader = Stopping()
    request = Run("in", ("b",), call=CallInfo(sent_by=leader.parent.id))
    assert leader.machine.is_sent_during_stop(request)
    leader.workers.reachable = leader.workers.there
    assert not leader.machine.is_sent_during_stop(request)


@pytest.mark.parametrize("queue", ["default", "urgent"])
def test_an_awaited_task_that_polls_its_own_state_is_still_working(queue):
    leader = Stopping()
    leader.set_queue(name="urgent")
    child = leader.submit("b", queue=queue)
    leader.is_hopeless(child)
    leader.hold(child, child, is_bounded=True)
    assert not leader.is_hopeless(child)


def test_an_awaited_task_may_poll_for_as_long_as_it_likes_on_a_worker_that_stays():
    leader = Stopping()
    leader.set_queue(name="urgent")
    leader.set_queue("pause")
    child = leader.submit("b", queue="urgent")
    leader.hold(child, leader.submit("b"), is_bounded=True)
    assert not leader.is_hopeless(child)


@pytest.mark.parametrize("is_bounded", [True, False])
def test_a_task_may_poll_the_run_that_waits_for_it_but_not_block_on_it(is_bounded):
    leader = Stopping()
    leader.set_queue(name="urgent")
    caller = leader.submit("b", queue="urgent")
    leader.hold(caller, leader.parent)
    leader.is_hopeless(caller, is_bounded=is_bounded)
    leader.idle()
    assert leader.is_hopeless(caller, is_bounded=is_bounded) != is_bounded


def test_a_waiter_is_not_interrupted_because_its_task_polls_it():
    leader = Stopping()
    leader.set_queue(name="urgent")
    child = leader.submit("b", queue="urgent")
    leader.hold(leader.parent, child)
    leader.hold(child, leader.parent, is_bounded=True)
    leader.idle()
    assert not leader.is_hopeless(child)


def test_no_run_starts_there_while_the_storage_has_no_room_for_results():
    leader = Stopping()
    child = leader.submit("b")
    leader.ledger.follow_cluster = lambda: None
    leader.ledger.jobs.halted = True
    leader.is_hopeless(child)
    assert child.phase == "queued"
