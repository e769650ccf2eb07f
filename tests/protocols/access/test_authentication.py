"""Who may use a port: the bounds for strangers, and the rights of tokens."""

from __future__ import annotations

from types import SimpleNamespace

from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.errors import FORBIDDEN
from dida.protocols.access.authentication import MAX_STRANGERS_IN_TOTAL, TOKEN_RECHECK_SECONDS, Gate
from dida.protocols.security import tokens
from dida.protocols.wire.durable import ChangeQueue, ListQueues
from dida.protocols.wire.messages import Ok


def test_strangers_of_many_addresses_are_bounded() -> None:
    """They take each other's places, not that of somebody who has come alone."""
    gate = Gate(Clock(), "dida", None)
    hosts = ["127.0.0.1", *(f"127.0.0.{2 + number % 50}" for number in range(1000))]
    transports = [StringTransport(peerAddress=IPv4Address("TCP", host, 1)) for host in hosts]
    for transport in transports:
        gate.enter(SimpleNamespace(transport=transport, turn_away=transport.abortConnection))
    assert sum(not each.disconnecting for each in transports) == MAX_STRANGERS_IN_TOTAL
    assert not transports[0].disconnecting


def viewer(path):
    """Return a clock, and a connection that has shown a viewer's token."""
    clock, secret = Clock(), tokens.new(path, "viewer", "ada")
    transport = StringTransport()
    visit = Gate(clock, "dida", tokens.Tokens(path)).enter(SimpleNamespace(transport=transport, turn_away=None))
    assert visit.refusal(ListQueues()).code == FORBIDDEN
    assert visit.show(secret) == Ok()
    return clock, visit


def test_a_token_allows_only_the_verbs_of_its_role(tmp_path):
    _, visit = viewer(tmp_path / "tokens")
    assert visit.refusal(ListQueues()) is None
    assert visit.refusal(ChangeQueue("pause", "mail")).code == FORBIDDEN


def test_a_busy_connection_loses_the_rights_of_a_revoked_token(tmp_path):
    clock, visit = viewer(tmp_path / "tokens")
    tokens.revoke(tmp_path / "tokens", "ada")
    for _ in range(5):
        clock.advance(TOKEN_RECHECK_SECONDS / 4)
        refusal = visit.refusal(ListQueues())
    assert refusal.code == FORBIDDEN
