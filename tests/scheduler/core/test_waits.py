"""A step that waits for other runs lends them its slot, or else the status names it."""

from itertools import pairwise

import pytest

from dida.protocols.wire.flows import Command, Turn, Turned
from dida.protocols.wire.runs import Cancel, Run
from dida.scheduler.core.loans import MAX_DEPTH
from dida.scheduler.executions.run_view import still_running
from tests.scheduler.core.support import SLOTS, Waiting
from tests.support.statuses import filled_by
from tools.harness.specs import add_pool


@pytest.fixture
def leader():
    return Waiting()


def test_an_awaited_run_starts_ahead_of_the_backlog_beside_its_lender(leader):
    for parent in leader.fill()[::2]:
        child = leader.submit("b")
        assert child.phase == "queued"
        leader.hold(parent, child)
        request = leader.request_of(child)
        assert (request.durable_step.lender, request.assignment.worker) == (
            parent.execution_id,
            leader.step_of(parent).active_worker,
        )
    assert len(leader.ledger.jobs.backlogs["default"].queued) == 3


def test_a_slot_is_lent_to_one_run_at_a_time(leader):
    parent = leader.fill()[0]
    children = [leader.submit("b"), leader.submit("b")]
    leader.hold(parent, *children)
    assert not leader.idle()
    assert [each.phase for each in children] == ["running", "queued"]
    leader.end(leader.request_of(children[0]))
    leader.idle(1)
    assert children[1].phase == "running"


def test_a_slot_is_passed_on_only_so_often_and_the_status_says_so(leader):
    for root in leader.fill():
        waiter = root
        for _ in range(MAX_DEPTH + 1):
            child = leader.submit("b")
            leader.hold(waiter, child)
            waiter = child
        assert waiter.phase == "queued"
    (problem,) = leader.idle()
    assert f"nested more than {MAX_DEPTH} deep" in problem


@pytest.mark.parametrize(
    ("limits", "options"),
    [
        ({"action": "pause"}, {}),
        ({}, {"delay": 60}),
        ({"concurrency": SLOTS}, {}),
        ({"rate": 0.001}, {}),
        ({"on": "gpu"}, {}),
        ({"per_key": 1}, {"queue_key": "k"}),
        ({"per_key_rate": 0.001}, {"queue_key": "k"}),
    ],
    ids=str,
)
def test_a_loan_lifts_no_other_limit(leader, limits, options):
    parent = leader.submit("a", queue_key="k")
    other = leader.fill()[0]
    leader.set_queue(**limits)
    leader.hold(other, leader.submit("b", **options))  # a rate allows this first start
    child = leader.submit("b", **options)
    leader.hold(parent, child)
    leader.idle()
    assert child.phase == "queued"


def test_a_loan_keeps_the_order_of_a_key(leader):
    parent = leader.fill()[0]
    first, second = leader.submit("b", queue_key="k"), leader.submit("b", queue_key="k")
    leader.hold(parent, second)
    assert (first.phase, second.phase) == ("running", "queued")
    leader.end(leader.request_of(first))
    leader.idle(1)
    assert second.phase == "running"


def test_a_queue_with_one_slot_keeps_its_order(leader):
    leader.set_queue(name="serial", concurrency=1)
    first, second, third = (leader.submit("b", queue="serial") for _ in range(3))
    leader.hold(leader.submit("a"), third)
    leader.end(leader.request_of(first))
    assert (second.phase, third.phase) == ("running", "queued")


def test_a_run_is_awaited_by_the_id_of_its_celery_task(leader):
    parent = leader.fill()[0]
    child = leader.submit("b", tags={"task_id": "uuid"})
    leader.hold(parent, "uuid")
    assert child.phase == "running"


@pytest.mark.parametrize("is_durable", [True, False])
def test_a_step_that_lacks_a_thread_learns_of_its_loan(leader, is_durable):
    def start():
        (reply,) = leader.start(leader.machine.submit(Run("in", ("a",), durable=is_durable)))
        return leader.executions.get(reply.words[0]) or leader.ledger.jobs.all[reply.words[0]]

    parent, child = start(), start()
    assert leader.hold(child, is_queued=True) == []
    leader.hold(parent, child)
    assert leader.hold(child, is_queued=True) == [leader.step_of(child).id]


@pytest.mark.parametrize("limits", [{"concurrency": 1}, {"per_key": 1}], ids=str)
def test_a_deadlock_is_reported_until_it_ends(leader, limits):
    leader.set_queue(**limits)
    parent, child = leader.submit("a", queue_key="k"), leader.submit("b", queue_key="k")
    leader.hold(parent, child)
    (problem,) = leader.idle()
    assert f"run {parent.id} is waiting for {child.id}" in problem
    assert "flow.call" in problem
    assert still_running(leader.machine.view_of(parent), True, 0.0).object["awaits"] == [child.id]
    leader.ledger.answer(Cancel(parent.id))
    assert leader.idle(2) == []


def test_waiters_whose_loans_wait_for_a_slow_commit_are_not_deadlocked(leader):
    parents = leader.fill()
    children = [leader.submit("b") for _ in parents]
    leader.delay()
    leader.set_queue(name="other")
    leader.tick(1)
    for parent, child in zip(parents, children, strict=True):
        leader.hold(parent, child)
    assert not [line for line in leader.idle(5) if "deadlocked" in line]
    assert {child.phase for child in children} == {"queued"}
    leader.release()
    assert filled_by(leader.machine).get("problems", []) == []
    assert {child.phase for child in children} == {"running"}


@pytest.mark.parametrize("is_sent", [True, False])
def test_waiters_that_fill_the_pool_are_reported(leader, is_sent):
    for worker in leader.workers.reachable:
        add_pool(leader.executions.catalog, worker, 1, ["a"])
    *parents, child = (leader.submit("a") for _ in range(3))
    awaited = child if is_sent else "the-end-of-a-chain"
    leader.hold(parents[0], awaited)
    assert leader.idle() == []
    leader.hold(parents[1], awaited)
    assert "deadlocked" in leader.idle()[0]


def test_a_cycle_is_reported_although_slots_are_free(leader):
    first, second = leader.submit("a"), leader.submit("a")
    leader.hold(first, second)
    assert leader.idle() == []
    leader.hold(second, first)
    assert "deadlocked" in leader.idle()[0]


def test_a_wait_that_may_give_up_is_reported_later(leader):
    leader.set_queue(concurrency=1)
    leader.hold(leader.submit("a"), leader.submit("b"), is_bounded=True)
    assert leader.idle(10) == []
    assert leader.idle(15)


def test_a_task_may_poll_its_own_state(leader):
    task = leader.submit("a")
    leader.hold(task, task, is_bounded=True)
    assert leader.idle(30) == []


@pytest.mark.parametrize("depth", [1, 2])
def test_a_task_may_poll_a_run_that_blocks_on_it(leader, depth):
    tasks = [leader.submit("a") for _ in range(depth + 1)]
    for parent, child in pairwise(tasks):
        leader.hold(parent, child)
    leader.hold(tasks[-1], tasks[0], is_bounded=True)
    assert leader.idle(30) == []


def test_two_tasks_that_poll_each_other_are_reported(leader):
    first, second = leader.submit("a"), leader.submit("a")
    leader.hold(first, second, is_bounded=True)
    leader.hold(second, first, is_bounded=True)
    assert "deadlocked" in leader.idle(30)[0]


def test_a_poll_of_the_caller_hides_no_other_wait(leader):
    leader.set_queue(concurrency=2)
    parent, child, queued = (leader.submit("a") for _ in range(3))
    leader.hold(parent, child)
    leader.hold(child, parent, queued, is_bounded=True)
    assert "deadlocked" in leader.idle(30)[0]


def test_a_run_that_two_steps_await_borrows_only_one_slot(leader):
    first, second, shared = leader.fill()[:3]
    other = leader.submit("b")
    leader.hold(shared, is_queued=True)
    leader.hold(first, shared)
    leader.hold(second, shared, other)
    assert other.phase == "running"


@pytest.mark.parametrize(("operator", "expected"), [("a", "a free thread"), ("b", "a free process of a worker")])
def test_a_step_that_waits_on_its_worker_names_what_it_lacks(leader, operator, expected):
    for worker in leader.workers.reachable:
        add_pool(leader.executions.catalog, worker, 1, ["b"])
    job = leader.submit(operator)
    leader.hold(job, is_queued=True)
    assert leader.machine.view_of(job).durable.waiting_for == expected


@pytest.mark.parametrize("limits", [{"concurrency": 2}, {"concurrency": 1}, {"per_key": 2}], ids=str)
def test_a_slot_is_lent_to_what_holds_the_slot_or_the_key_of_an_awaited_run(leader, limits):
    leader.set_queue(name="mail", **limits)
    parent = leader.submit("a")
    holder, _, _, awaited = (leader.submit("b", queue="mail", queue_key="k") for _ in range(4))
    assert leader.hold(holder, is_queued=True) == []
    leader.hold(parent, awaited)
    assert leader.hold(holder, is_queued=True) == [holder.execution_id]


def test_an_awaited_run_gets_the_slot_that_its_holder_frees(leader):
    leader.set_queue(name="mail", concurrency=2)
    parent = leader.submit("a")
    holder, _, earlier, awaited = (leader.submit("b", queue="mail") for _ in range(4))
    leader.hold(holder, is_queued=True)
    leader.hold(parent, awaited)
    leader.settle()
    leader.end(leader.request_of(holder))
    assert (earlier.phase, leader.request_of(awaited).durable_step.lender) == ("queued", parent.execution_id)


def test_a_slot_is_lent_to_the_call_of_a_workflow_that_holds_the_key(leader):
    leader.set_queue(name="orders", per_key=1)
    parent = leader.fill()[0]
    flow = leader.submit("main", queue="orders", queue_key="k")
    leader.reply(leader.asked(Turn)[-1], Turned((Command("call", "b"),)))
    (call,) = leader.ledger.jobs.families.children[flow.id]
    assert call.phase == "queued"
    leader.hold(parent, leader.submit("b", queue="orders", queue_key="k"))
    assert call.phase == "running"


def test_an_assumed_wait_lends_the_slot_but_is_not_shown(leader):
    parent, child = leader.fill()[0], leader.submit("b")
    leader.hold(parent, child, is_bounded=True, is_assumed=True)
    assert child.phase == "running"
    assert "awaits" not in still_running(leader.machine.view_of(parent), True, 0.0).object


@pytest.mark.parametrize("is_assumed", [False, True])
def test_a_queue_whose_slots_are_all_held_by_waiters_gets_a_note_whatever_they_await(leader, is_assumed):
    *waiters, last = leader.fill()
    for waiter in waiters:
        leader.hold(waiter, "a-task-that-was-never-sent", is_bounded=True, is_assumed=is_assumed)
    leader.hold(last)
    leader.idle(25)
    assert "stalls" not in filled_by(leader.machine)

    leader.hold(last, "another", is_bounded=True, is_assumed=is_assumed)
    assert leader.idle(1) == []
    (note,) = filled_by(leader.machine)["stalls"]
    assert note.startswith("every slot of queue default is held by a task that waits")
