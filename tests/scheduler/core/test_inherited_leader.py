"""A scheduler uses the address in the stored leader row only once it knows that its own system's leader is there."""

import pytest
from msgspec import json
from msgspec.structs import replace

from dida.base.versions import Version
from dida.errors import Unavailable
from dida.process.deadlines import Deadlines
from dida.protocols.wire.chains import Adopt, Execute
from dida.protocols.wire.durable import LEADERLESS
from dida.protocols.wire.messages import LedgerCommit, LedgerRead, Ok, Ping, System
from dida.protocols.wire.runs import Cancel, ListRuns, Run
from dida.scheduler.core.effects import AskLedger, AskScheduler
from dida.scheduler.ledger.leading.succession import Leader
from dida.scheduler.ledger.store.table import LEADER
from dida.scheduler.server.routing import Router
from tests.support.statuses import filled_by
from tools.harness.leaders import LeadingScheduler

OTHER = "elsewhere:1"


class Heir(LeadingScheduler):
    """Starts on a ledger whose last leader had the address `OTHER`. It records what its router sends."""

    def __init__(self):
        super().__init__()
        self.commit_as_other()
        self.restart()
        self.sent, self.election = [], self.machine.election
        self.router = Router(self.clock, Deadlines(self.clock), self.election, None, self)

    def commit_as_other(self):
        text, version = self.result_of(AskLedger(LedgerRead(LEADER, latest=True))).words
        row = json.decode(text, type=Leader)
        row = json.encode(replace(row, url=OTHER, beat=row.beat + 1)).decode()
        assert isinstance(self.result_of(AskLedger(LedgerCommit({LEADER: Version.parse(version)}, {LEADER: row}))), Ok)

    def list_as_running(self, url):
        self.election.on_presence(Ok((), {"ledger": [f"sc2={url}"], "membership": "majority"}))

    def wait(self, seconds):
        for _ in range(round(seconds * 4)):
            self.tick(0.25)
            self.router.tick(self.now())

    def list_runs(self, deadline):
        answers = []
        self.router.route(ListRuns(deadline=deadline), lambda request: Ok(("own",))).addBoth(answers.append)
        return answers

    async def ask(self, host, port, request, timeout):
        self.sent.append(type(request))
        return Ok(("forwarded",))

    def send(self, host, port, request, timeout, take):
        self.sent.append(type(request))

    @property
    def requests_to_other(self):
        return {*self.sent, *(type(each.request) for each in self.performed(AskScheduler) if each.url == OTHER)}


def test_a_silent_leaders_address_is_neither_contacted_nor_shown():
    heir = Heir()
    heir.list_as_running("elsewhere:2")
    patient, hurried = heir.list_runs(30), heir.list_runs(1)
    heir.wait(3)
    assert heir.election.standby == OTHER and "leader" not in filled_by(heir.election)
    assert hurried[0].check(Unavailable) and LEADERLESS in hurried[0].value.object
    heir.wait(2)
    assert patient == [Ok(("own",))] and not heir.requests_to_other
    assert filled_by(heir.election)["leader"] == heir.election.url


@pytest.mark.parametrize("evidence", [Heir.commit_as_other, lambda heir: heir.list_as_running(OTHER)])
def test_a_leader_that_uses_the_same_storage_is_followed(evidence):
    heir = Heir()
    answers = heir.list_runs(30)
    evidence(heir)
    heir.wait(0.75)
    assert answers == [Ok(("forwarded",), {"leader": OTHER})]
    assert heir.requests_to_other == {ListRuns, System, Ping} and filled_by(heir.election)["leader"] == OTHER


def test_an_unverified_address_is_not_even_asked_for_its_role():
    """A standby asks that before it forwards a cancellation."""
    heir = Heir()
    heir.router.route(Cancel("r1"), lambda request: Ok())
    heir.wait(1)
    assert not heir.requests_to_other


def test_a_plain_run_is_handed_over_only_to_a_verified_leader():
    """Another system would execute the run's remaining steps on its own data."""
    earlier = LeadingScheduler()
    earlier.start(earlier.machine.submit(Run("in", ("a", "b"))))
    heir = Heir()
    heir.report(Adopt(request=earlier.asked(Execute)[-1].request))
    heir.wait(1)
    assert not heir.requests_to_other
    heir.commit_as_other()
    heir.wait(1)
    assert Adopt in heir.requests_to_other


def test_the_winner_of_a_new_ledger_is_followed_from_its_first_commit():
    """A row that appears after this scheduler has found none cannot be inherited."""

    class Loser(LeadingScheduler):
        def answer(self, query, result=None):
            if isinstance(query.request, LedgerCommit):
                row = json.encode(Leader(OTHER, "life", 1, urls=(OTHER,))).decode()
                self.result_of(AskLedger(replace(query.request, writes={LEADER: row})))
            super().answer(query, result)

    loser = Loser()
    loser.tick(0.5)
    assert loser.machine.election.standby == OTHER and loser.machine.election.is_leader_verified
