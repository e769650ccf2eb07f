"""What a standby does when the node at its leader's address is no scheduler, or an older one."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import fail, succeed
from twisted.internet.task import Clock

from dida.errors import FORBIDDEN, UNKNOWN_VERB, Unavailable
from dida.process.deadlines import Deadlines
from dida.protocols.wire.deployments import Install
from dida.protocols.wire.messages import Error, Ok, Status
from dida.protocols.wire.runs import Cancel, ListRuns, Stats
from dida.scheduler.server.routing import Router

LEADER = "127.0.0.1:5001"
STRANGERS = [Ok((), {"role": "worker"}), Ok((), {"role": "storage"}), Error(UNKNOWN_VERB, ("status",)), None]


class Standby:
    """Has routed one request to a node that lacks `runs`. It answers `status` as given, or hangs up if that is None."""

    def __init__(self, status, request=None):
        self.status, self.clock, self.answers = status, Clock(), []
        self.election = SimpleNamespace(standby=LEADER, state=SimpleNamespace(heard=-60.0))
        self.router = Router(self.clock, Deadlines(self.clock), self.election, None, self)
        self.router.route(request or ListRuns(), lambda request: Ok(("mine",))).addBoth(self.answers.append)

    def ask(self, host, port, request, timeout):
        if isinstance(request, Stats):
            return succeed(Error(FORBIDDEN))
        if not isinstance(request, Status):
            return succeed(Error(UNKNOWN_VERB, ("runs",)) if isinstance(request, ListRuns) else Ok())
        return succeed(self.status) if self.status else fail(Unavailable("the connection was lost"))

    def stop(self):
        pass


@pytest.mark.parametrize(
    "asked", [ListRuns(), Cancel("r1"), Install("0" * 12), Stats()], ids=["runs", "cancel", "install", "forbidden"]
)
@pytest.mark.parametrize("status", STRANGERS)
def test_a_request_waits_for_the_takeover_if_another_node_has_the_leaders_port(status, asked):
    standby = Standby(status, asked)
    standby.clock.pump([0.25] * 4)
    assert standby.answers == []
    standby.election.standby = ""
    standby.router.on_role()
    assert standby.answers == [Ok(("mine",))]


def test_without_a_takeover_the_leader_is_reported_as_unavailable():
    standby = Standby(STRANGERS[0])
    standby.clock.pump([1] * 120)
    [failure] = standby.answers
    assert failure.check(Unavailable) and LEADER in failure.getErrorMessage()


def test_an_older_leader_refuses_a_newer_verb_at_once():
    assert Standby(Ok((), {"role": "scheduler"})).answers == [Error(UNKNOWN_VERB, ("runs",), {"leader": LEADER})]


def test_a_real_leader_gets_a_verb_that_workers_know_too():
    assert Standby(Ok((), {"role": "scheduler"}), Cancel("r1")).answers == [Ok((), {"leader": LEADER})]
