"""A step that a worker runs ahead follows the rules of its flow, as if the leader had sent it."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dida.protocols.wire.flows import Command, Turn, Turned
from dida.protocols.wire.live import LEDGER_FORMAT, NEW_RULES
from dida.worker.core.run_ahead import run_ahead
from tools.harness.leaders import LeadingScheduler


@pytest.mark.parametrize("rules", [0, NEW_RULES, LEDGER_FORMAT])
def test_a_speculated_step_has_the_rules_of_its_flow(rules):
    leader = LeadingScheduler()
    leader.submit("main")
    (query,) = leader.asked(Turn)
    assert query.request.rules == LEDGER_FORMAT

    worker = SimpleNamespace(id="w1", now=float, slow={})
    work = run_ahead(worker, replace(query.request, rules=rules), Turned([Command("call", "a", atomic=True)]))
    assert next(work).request.durable_step.rules == rules
