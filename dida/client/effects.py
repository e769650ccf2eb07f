"""What a call asks its driver to do. Each call is a generator that yields these, and is sent their results."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec import Struct

from dida.base.addresses import Address
from dida.protocols.wire.messages import (
    Reply,
    Request,
)

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore

T = TypeVar("T")


class Ask(Struct, frozen=True):
    """Send a request to the node at that address; there must be a reply within `timeout` seconds."""

    address: Address
    request: Request
    timeout: float
    token: str = ""
    """Of a gateway's client, for which the request is sent."""
    is_brief: bool = False
    """True if `timeout` includes the time for connecting, since the caller can do without the reply."""
    ahead: tuple[Ask, ...] = ()
    """Requests that change nothing, and that the call will probably make next. A driver may send them at once."""


class Pause(Struct, frozen=True):
    """Wait so many seconds before the next attempt."""

    seconds: float


class UseBlobs(Struct, frozen=True):
    """Call a function, which blocks, with the blob store at that location. Its result is sent like a reply."""

    location: str
    work: Callable[[BlobStore], Any]
    gateway: str = ""
    """The address at which a client gets what the store's directory denies it."""


class Compute(Struct, frozen=True):
    """Call a function that takes too long for an event loop. Its result is sent like a reply."""

    work: Callable[[], Any]


Call = Generator[Ask | Pause | UseBlobs | Compute, Reply, T]
"""A call: it yields what to do, and returns the result."""
