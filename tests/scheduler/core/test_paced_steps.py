"""The rate of a key or an operator holds when a step does not execute as soon as it has left its queue."""

from unittest.mock import MagicMock

import pytest

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.messages import FIRST
from dida.scheduler.executions import reported
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import add_pool, list_code


def listing(leader, **more):
    for worker in ("w1", "w2"):
        list_code(leader.executions.catalog, worker, ["a", "b"], **more)


@pytest.fixture
def leader():
    leader = LeadingScheduler()
    listing(leader, rates={"a": 1.0})
    return leader


def test_a_worker_is_told_which_steps_have_a_rate(leader):
    for operator in "ab":
        leader.submit(operator)
    durable_steps = [each.request.durable_step for each in leader.asked(Execute)]
    assert [(each.limited, each.paced) for each in durable_steps] == [(True, True), (False, False)]


def test_the_rate_counts_from_the_end_of_a_wait_for_a_thread(leader):
    first, second = leader.submit("a"), leader.submit("a")
    step = leader.reply(leader.asked(Execute)[0]).assignment
    for is_queued in [True] * 12 + [False] * 3:
        reported.on_holding(leader.executions, step.worker, first.execution_id, 100.0, is_queued, leader.now())
        leader.tick(0.21)
    assert second.phase == "queued"
    leader.tick(0.6)
    assert second.phase == "running"


def test_the_rate_counts_from_the_end_of_a_wait_for_a_process(leader):
    add_pool(leader.executions.catalog, "w1", 1, ["a", "b"])
    leader.machine.election.environment.processes = lambda label: 2  # as when quick steps are committed in advance
    del leader.workers.reachable["w2"]
    leader.submit("b")
    busy = leader.reply(leader.asked(Execute)[0])
    _, second = leader.submit("a"), leader.submit("a")
    leader.clock.advance(0.8)
    leader.end(busy)
    leader.tick(0.5)
    assert (len(leader.asked(Execute)), second.phase) == (2, "queued")


def test_waiting_steps_are_not_looked_at_while_none_has_a_rate(leader):
    leader.submit("b")
    leader.machine.term.step_executions.on_waiting(waiting := MagicMock(), leader.now())
    waiting.__iter__.assert_not_called()


def test_a_step_that_has_waited_for_its_operator_asks_for_a_permit():
    leader = LeadingScheduler()
    leader.submit("late")
    list_code(leader.executions.catalog, "w1", ["late"], rates={"late": 1.0})
    leader.tick()
    (query,) = leader.asked(Execute)
    assert (query.request.durable_step.limited, query.request.ask, query.request.epoch > FIRST) == (True, True, True)


def test_no_flow_runs_ahead_while_the_keys_of_the_default_queue_have_a_rate():
    leader = LeadingScheduler()
    leader.ledger.answer(ChangeQueue("set", "default", per_key_rate=1))
    leader.submit("main")
    assert leader.asked(Turn)[-1].request.ahead is None
