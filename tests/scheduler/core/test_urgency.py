"""A commit is urgent exactly if a client, a flow or a free thread or process is waiting for it."""

import pytest

from dida.protocols.wire.specs import TaskSpec
from dida.scheduler.ledger.store.effects import Acknowledge, Changed, Launch, Release, ResultStored
from dida.scheduler.ledger.store.rows import DONE, Job
from dida.testing import local_client
from tools.harness.specs import offer

POOLED = Job("r1", "", ("pooled",))


@pytest.mark.parametrize(
    ("effect", "is_pool_busy", "expected"),
    [
        (Acknowledge(), True, True),
        (Release("r1~0.0"), False, False),
        (Changed(POOLED, DONE), False, False),
        (Changed(Job("awaited", "", ("a",)), DONE), True, True),
        (Changed(Job("call", "", ("a",), parent="flow"), DONE), True, True),
        (ResultStored("unread", 1), True, False),
        (ResultStored("read", 1), True, True),
        (Launch(POOLED, POOLED.execution_id), True, False),
        (Launch(POOLED, POOLED.execution_id), False, True),
        (Launch(Job("r2", "", ("threaded",)), "r2~0.0"), True, True),
    ],
)
def test_what_is_urgent(effect, is_pool_busy, expected):
    with local_client() as client:
        machine, ledger = client.system.durable.machine, client.system.durable.ledger
        machine.executions.pools._catalog = machine.executions.catalog
        offer(machine.executions.catalog, "w1", processes=1)
        machine.executions.catalog._specs["pooled"] = TaskSpec(is_pooled=True)
        machine.executions.pools.waiting["another run"] = None
        machine.executions.pools._taken["w1"] = int(is_pool_busy)
        machine.urgency.has_waiter = {"awaited"}.__contains__
        machine.results._readers["read"] = {}
        ledger.table.effects.append(effect)
        assert machine.urgency.is_urgent(ledger) == expected


def test_a_runnable_flow_is_urgent():
    with local_client() as client:
        machine, ledger = client.system.durable.machine, client.system.durable.ledger
        assert not machine.urgency.is_urgent(ledger)
        ledger.jobs.flows.runnable[Job("flow", "", ("a",))] = None
        assert machine.urgency.is_urgent(ledger)


def test_a_start_in_a_rate_limited_queue_is_urgent_although_the_pool_is_busy():
    with local_client() as client:
        machine, ledger = client.system.durable.machine, client.system.durable.ledger
        machine.urgency._would_wait_for_process = lambda job: True
        ledger.table.effects.append(Launch(POOLED, POOLED.execution_id))
        for rate in (0, 10):
            ledger.jobs.backlogs[POOLED.queue].set_rate(rate, 0.0)
            assert machine.urgency.is_urgent(ledger) == bool(rate)
