"""A minimal HTTP client with which the PCS asks a gateway for its status.

`twisted.web` has a client, but a PCS would take twice the time to start with it.
"""

from __future__ import annotations

from typing import Any, cast

import msgspec
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectError, DNSLookupError

from dida.base.addresses import Address
from dida.errors import UNKNOWN_VERB, DidaError, Unavailable
from dida.protocols.connections.endpoints import connectProtocol
from dida.protocols.connections.tls import endpoint
from dida.protocols.line_client import OneRequest, ReconnectingClient
from dida.protocols.wire.messages import Ok, Reply, Request, Status, verb_of

MAX_RESPONSE_BYTES = 2**16
"""The longest response, in bytes."""


class GatewayLink:
    """Asks a gateway for its status over HTTP, with the interface of a `ReconnectingClient`."""

    def __init__(self, reactor: Any, address: Address) -> None:
        self._reactor = reactor
        self._address = address

    def ask(self, request: Request, seconds: float) -> Deferred[Reply]:
        """Send a `Status` request to the gateway, and return the reply.

        Fails with DidaError if the gateway does not reply within `seconds`, or if the request is of any other kind.
        """
        return Deferred.fromCoroutine(self._ask(request)).addTimeout(seconds, self._reactor, self._too_late)

    def _too_late(self, result: object, seconds: float) -> Any:
        raise Unavailable(f"the gateway at {self._address} does not reply within {seconds:g} s")

    async def _ask(self, request: Request) -> Reply:
        if not isinstance(request, Status):
            raise DidaError(UNKNOWN_VERB, verb_of(type(request)), "a gateway speaks HTTP")
        there = endpoint(self._reactor, self._address.host, self._address.port)
        health = OneRequest(b"GET /healthz HTTP/1.0\r\n\r\n", MAX_RESPONSE_BYTES)
        try:
            await connectProtocol(there, health)
            _, _, body = (await health.response).partition(b"\r\n\r\n")
            return Ok((), msgspec.json.decode(body, type=dict[str, Any]))
        except (ConnectError, DNSLookupError, ValueError):
            raise Unavailable(f"the gateway at {self._address} does not reply") from None
        finally:
            if health.transport is not None:  # still open after a timeout
                cast(Any, health.transport).abortConnection()

    def stop(self) -> Deferred[None]:
        """Do nothing: no connection stays open."""
        return succeed(None)


def link_to(reactor: Any, role: str, address: Address) -> ReconnectingClient | GatewayLink:
    """Return a client for a node: HTTP for a gateway, and the line protocol for any other role."""
    return GatewayLink(reactor, address) if role == "http" else ReconnectingClient(reactor, address.host, address.port)
