"""A leader that was replaced, and does not know yet, never says that a run is missing. Its successor may have it."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import json
from msgspec.structs import replace
from twisted.internet.defer import fail, maybeDeferred, succeed

from dida.base.addresses import Address, NodeAddress
from dida.errors import NoSuchRun
from dida.protocols.wire.messages import LedgerCommit, Ok
from dida.protocols.wire.relay import KeptRuns
from dida.protocols.wire.runs import ListRuns, Result
from dida.scheduler.core.effects import AskLedger
from dida.scheduler.core.election import NotLeading
from dida.scheduler.ledger.store.table import LEADER
from dida.scheduler.server.verbs import ClientVerbs
from tools.harness.leaders import LeadingScheduler


class Verbs(ClientVerbs):
    """The verbs of a leader that has a standby, and no runs."""

    def __init__(self, leader):
        self.leader, self.machine, self.executions = leader, leader.machine, leader.executions
        self.election = leader.machine.election
        self.election._others = [NodeAddress("sc2", Address("sc2", 1))]
        self.driver = Mock(run=self._drive)
        self._router = Mock(route=lambda request, here: here(request))
        self._admission = Mock(find=Mock(side_effect=NoSuchRun("r1-new")))
        self._history = Mock(answer=AsyncMock(return_value=None))

    def _now(self):
        return self.leader.now()

    def _list(self, request):
        return Ok()

    def _drive(self, work):
        (result,) = self.leader.start(work)
        return fail(result) if isinstance(result, Exception) else succeed(result)


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize(
    ("verb", "message", "usual"),
    [
        (Verbs.cmd_runs, ListRuns(), Ok),
        (Verbs.cmd_kept_runs, KeptRuns(runs=("r1-new",)), Ok),
        (Verbs.cmd_result, Result("r1-new"), NoSuchRun),
    ],
)
def test_only_a_confirmed_leader_says_that_a_run_is_missing(verb, message, usual, is_replaced):
    leader = LeadingScheduler()
    verbs, answers = Verbs(leader), []
    if is_replaced:
        row = verbs.election.state.leader
        successor = json.encode(replace(row, term=row.term + 1)).decode()
        leader.result_of(AskLedger(LedgerCommit(writes={LEADER: successor})))
    maybeDeferred(verb, verbs, message).addErrback(lambda failure: failure.value).addCallback(answers.append)
    assert isinstance(answers[0], NotLeading if is_replaced else usual)
