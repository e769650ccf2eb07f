"""What a scheduler refuses to route, and what a standby does if its leader is no scheduler, or an older one."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.defer import fail, succeed
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.errors import FORBIDDEN, UNKNOWN_VERB, Forbidden, Unavailable
from dida.process.deadlines import Deadlines
from dida.protocols.wire.deployments import Install
from dida.protocols.wire.messages import Error, Ok, Status
from dida.protocols.wire.runs import Cancel, ListRuns, Stats
from dida.scheduler.server.node import SchedulerNode
from dida.scheduler.server.routing import Router

LEADER = "127.0.0.1:5001"
STRANGERS = [Ok((), {"role": "worker"}), Ok((), {"role": "storage"}), Error(UNKNOWN_VERB, ("status",)), None]


class Standby:
    """Has routed one request to a node that lacks `runs`. It answers `status` as given, or hangs up if that is None."""

    def __init__(self, status, request=None):
        self.status, self.clock, self.answers = status, Clock(), []
        self.election = SimpleNamespace(standby=LEADER, is_leader_verified=True, state=SimpleNamespace(heard=-60.0))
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


@pytest.mark.parametrize("verb", ["deploy", "upload", "install"])
def test_a_change_of_code_without_tls_is_routed_only_from_loopback(verb):
    def connection_from(host):
        return SimpleNamespace(transport=StringTransport(peerAddress=IPv4Address("TCP", host, 1)))

    command, node, request = getattr(SchedulerNode, f"cmd_{verb}"), Mock(), Mock()
    with pytest.raises(Forbidden, match="loopback only"):
        command(node, request, connection_from("192.0.2.1"))
    assert not node.method_calls
    command(node, request, connection_from("127.0.0.1"))
    node.cmd_deployments.assert_called_once_with(request)
