"""The I/O actions of a client.

Each client call is a generator that yields these actions. A driver performs each action, and sends the result back into
the generator.
"""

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
    """Send a request to the node at `address`, and wait up to `timeout` seconds for its reply."""

    address: Address
    request: Request
    timeout: float
    token: str = ""
    """For an admin request from a gateway, the access token of the HTTP client on whose behalf it is sent."""
    is_brief: bool = False
    """True if the caller can do without the reply.

    The asyncio driver then limits the time for connecting to `timeout` too. The other drivers ignore this flag.
    """
    ahead: tuple[Ask, ...] = ()
    """Read-only requests that the call will probably make next, which a driver may send in advance."""
    transfer_time: float = 0.0
    """The most seconds beyond `timeout` that a reply may take while its bytes keep arriving, as on a slow link.

    The blocking driver needs no such allowance, since its timeout applies to each read.
    """


class Pause(Struct, frozen=True):
    """Wait for `seconds` before the next attempt."""

    seconds: float


class UseBlobs(Struct, frozen=True):
    """Call the blocking function `work` with the blob store at `location`, and send its result to the call."""

    location: str
    work: Callable[[BlobStore], Any]
    gateway: str = ""
    """The address of a gateway to fall back on if the client is denied access to the store's directory."""


class Compute(Struct, frozen=True):
    """Call the function `work`, which is too slow for an event loop, and send its result to the call."""

    work: Callable[[], Any]


Call = Generator[Ask | Pause | UseBlobs | Compute, Reply, T]
"""A client operation, as a generator that yields I/O actions and returns the operation's result."""
