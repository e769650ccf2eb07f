"""When the queue of its first task makes a run durable."""

import pytest

from dida.protocols.wire.runs import Run
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import add_options


@pytest.mark.parametrize("has_storage", [True, False])
def test_a_queue_makes_a_run_durable_only_if_there_is_a_storage_node(has_storage):
    leader = LeadingScheduler()
    for worker in leader.workers.reachable:
        add_options(leader.executions.catalog, worker, ["a"], queue="mail")
    leader.machine.context.storage.unknown = not has_storage
    assert leader.machine.needs_ledger(Run("in", ("a",)), "") == has_storage
    assert not leader.machine.needs_ledger(Run("in", ("b", "a")), "")
