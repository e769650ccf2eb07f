"""The I/O of the blocking client. A sender uses it without the rest of `dida.client.sync`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, TypeVar
from weakref import ref

from dida.base.addresses import Address
from dida.base.coroutines import finish
from dida.blobs.access import NO_CLIENT
from dida.client.connections import driver
from dida.client.connections.sockets import Connection, Connections
from dida.client.effects import Ask, Call
from dida.client.requests.blob_calls import BlobCalls
from dida.errors import InvalidValue
from dida.protocols.clock import sleep
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Reply

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore

T = TypeVar("T")


class Driver(driver.Driver):
    """Drives calls over blocking sockets, so its coroutines never suspend."""

    def __init__(self, urls: Sequence[Address], access: Access) -> None:
        super().__init__(urls, access.token)
        self.connections = Connections(access)
        self._access = access

    def __call__(self, call: Call[T]) -> T:
        """Return the result of a call."""
        return finish(self.result(call))

    def offer_blobs(self, talk: BlobCalls) -> None:
        """Let `Blob.open` find the system's store through this driver, for as long as the driver is in use."""
        if self.blob_access.find is None:
            self.blob_access.find = partial(_find_store, talk, ref(self))

    def is_held_by_caller(self) -> bool:
        """Return True if the calls of other threads would wait for this one."""
        return False

    def access(self) -> Access:
        return self._access

    async def ask(self, step: Ask) -> Reply:
        return self.connections.ask(step.address, step.request, step.timeout)

    async def post(self, address: Address, data: bytes, timeout: float) -> bytes:
        with closing(Connection(address, self._access, timeout, auth=False)) as connection:
            return connection.post(data, timeout)

    async def pause(self, seconds: float) -> None:
        sleep(seconds)

    async def blocking(self, work: Callable[[], T]) -> T:
        return work()


def _find_store(talk: BlobCalls, drive: ref[Driver]) -> BlobStore:
    if (alive := drive()) is None:
        raise InvalidValue(NO_CLIENT)
    return alive(talk.with_blobs(lambda store: store))
