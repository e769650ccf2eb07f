"""Which outcomes of a storage node's requests count as evidence of a broken link."""

from unittest.mock import Mock

import pytest
from twisted.internet.task import Clock

from dida.errors import UNAVAILABLE, TimedOut
from dida.protocols.replication.pings import Suspect
from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import Error, Ok
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.outputs import Send
from dida.storage.replication.replica import Replica
from dida.storage.server import peers

URL = "host2:5001"
LATE = TimedOut("no reply in time")


class Node:
    def __init__(self, monkeypatch):
        self.clock, self.link = Clock(), Mock(client=Mock(heard_at=0.0))
        monkeypatch.setattr(peers, "ReconnectingClient", Mock(return_value=self.link))
        replica = Replica(Config(), Member("1:a", 1, "s1", "host1:5001"), (), 0.0)
        self.reach = replica.detection.reach
        self._peers = peers.Peers(self.clock, replica, lambda call: call(), (), Mock(is_armed=False), Mock())

    def ask(self, outcome, times=1, has_bytes=False):
        for _ in range(times):
            self._peers.send(Send(URL, "2:b", Suspect(sender="1:a", incarnation="3:c"), 2.0))
            self.clock.advance(2.0)
            if has_bytes:
                self.link.client.heard_at = self.clock.seconds() - 1
            self.link.send.call_args.args[2](outcome)


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


@pytest.mark.parametrize("has_bytes", [False, True])
def test_a_peer_whose_replies_come_late_is_slow_and_not_unreached(node, has_bytes):
    node.ask(Ok((), {"silent": 0}))
    node.ask(LATE, 10, has_bytes)
    assert (URL in node.reach.unreached) == (not has_bytes)


@pytest.mark.parametrize("outcome", [Error(UNAVAILABLE, ("host1:5001 does not vouch for this connection",)), LATE])
def test_a_peer_that_cannot_connect_back_is_unreached_whenever_its_refusals_come(node, outcome):
    node.ask(outcome, 10, has_bytes=True)
    assert URL in node.reach.unreached


def test_only_the_connection_of_a_broken_link_is_replaced(node):
    node.ask(LATE, 10)
    assert not node.link.client.close.called
    for _ in range(4):
        node.reach.on_sign_of_life(URL, node.clock.seconds())
        node.ask(LATE)
    assert node.link.client.close.called
