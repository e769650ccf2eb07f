"""A step that a worker runs ahead follows the rules of its flow, as if the leader had sent it."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dida.protocols.wire.flows import Command, Turn, Turned
from dida.protocols.wire.live import LEDGER_FORMAT, NEW_RULES
from dida.worker.core.context import attempt_context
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


def test_a_speculated_step_knows_its_flow_and_the_time_for_which_that_was_scheduled():
    leader = LeadingScheduler()
    leader.submit("main")
    turn = replace(leader.asked(Turn)[0].request, scheduled=1577836800.0)

    worker = SimpleNamespace(id="w1", now=float, slow={})
    work = run_ahead(worker, turn, Turned([Command("call", "a", atomic=True)]))
    context = attempt_context(next(work).request, is_durable=True)
    assert (context.caller, context.scheduled) == (turn.run, turn.scheduled)
