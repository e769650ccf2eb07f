"""Bounds for those who have not shown who they are."""

from __future__ import annotations

from types import SimpleNamespace

from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.protocols.gate import ALL_STRANGERS, Gate


def test_strangers_of_many_addresses_are_bounded() -> None:
    """They take each other's places, not that of somebody who has come alone."""
    gate = Gate(Clock(), "dida", None)
    hosts = ["127.0.0.1", *(f"127.0.0.{2 + number % 50}" for number in range(1000))]
    transports = [StringTransport(peerAddress=IPv4Address("TCP", host, 1)) for host in hosts]
    for transport in transports:
        gate.enter(SimpleNamespace(transport=transport, turn_away=transport.abortConnection))
    assert sum(not each.disconnecting for each in transports) == ALL_STRANGERS
    assert not transports[0].disconnecting
