"""Checks that a joining machine is reachable under its name, by connecting to it and expecting its nonce."""

from __future__ import annotations

from typing import Any

from twisted.internet import defer
from twisted.internet.error import ConnectError, ConnectingCancelledError, DNSLookupError

from dida.base.addresses import Address
from dida.protocols.connections.endpoints import HostnameEndpoint, connectProtocol
from dida.protocols.line_client import OneRequest

TIMEOUT = 2.0
"""The seconds allowed for connecting, and again for the answer."""


async def why_unreachable(reactor: Any, address: Address, nonce: str) -> str:
    """Return why the machine with that nonce cannot be reached at an address, or an empty string if it can."""
    call = OneRequest(b"", len(nonce.encode()))
    endpoint = HostnameEndpoint(reactor, address.host.encode(), address.port, TIMEOUT)
    try:
        await connectProtocol(endpoint, call).addTimeout(TIMEOUT, reactor)
    except (DNSLookupError, ValueError):
        return "the name does not resolve there"
    except (ConnectError, ConnectingCancelledError, defer.TimeoutError):
        return "no connection"
    transport: Any = call.transport
    deadline = reactor.callLater(TIMEOUT, transport.abortConnection)
    try:
        answer = await call.response
    finally:
        if deadline.active():
            deadline.cancel()
    return "" if answer == nonce.encode() else "something else answers there"
