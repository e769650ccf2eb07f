"""The driver that performs the blocking client's I/O. Code that only sends tasks uses it without `dida.client.sync`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import closing
from functools import partial
from threading import Thread
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import ref

from dida.base.addresses import Address
from dida.base.coroutines import finish
from dida.blobs.access import NO_CLIENT
from dida.client.connections import driver
from dida.client.connections.sockets import Connection, Connections
from dida.client.effects import Ask, Call
from dida.client.requests.blob_calls import BlobCalls
from dida.errors import DidaError, InvalidValue, Unavailable
from dida.process.clock import sleep
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Reply

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore

T = TypeVar("T")


class Driver(driver.Driver):
    """Runs a client's calls over blocking sockets, so its coroutines never suspend."""

    def __init__(self, urls: Sequence[Address], access: Access) -> None:
        super().__init__(urls, access.token)
        self.connections = Connections(access)
        self._access = access

    def __call__(self, call: Call[T]) -> T:
        """Run a call to completion, blocking, and return its result."""
        return finish(self.result(call))

    def offer_blobs(self, talk: BlobCalls) -> None:
        """Let `Blob.open` find the system's store through this driver, for as long as the driver is in use."""
        if self.blob_access.find is None:
            self.blob_access.find = partial(_find_store, talk, ref(self))

    def is_held_by_caller(self) -> bool:
        """Return True if the calling thread has exclusive use of the driver, so that other threads would block.

        Only the driver of an in-process test system can return True.
        """
        return False

    def access(self) -> Access:
        return self._access

    async def ask(self, step: Ask) -> Reply:
        return self.connections.ask(step.address, step.request, step.timeout)

    async def post(self, address: Address, data: bytes, timeout: float) -> bytes:
        with closing(Connection(address, self._access, timeout, auth=False)) as connection:
            return connection.post(data, timeout)

    def begin(self, work: Callable[[], Coroutine[Any, Any, Reply | DidaError]]) -> _InThread | None:
        try:
            return _InThread(work)
        except RuntimeError:  # there are no threads left
            return None

    async def pause(self, seconds: float) -> None:
        sleep(seconds)

    async def blocking(self, work: Callable[[], T]) -> T:
        return work()


class _InThread:
    """A request in a thread of its own. Awaiting it blocks."""

    def __init__(self, work: Callable[[], Coroutine[Any, Any, Reply | DidaError]]) -> None:
        self._outcome: Reply | DidaError = Unavailable("the request has met a bug")
        self._thread = Thread(target=self._run, args=(work,), daemon=True)
        self._thread.start()

    def _run(self, work: Callable[[], Coroutine[Any, Any, Reply | DidaError]]) -> None:
        self._outcome = finish(work())

    def __await__(self) -> Generator[Any, Any, Reply | DidaError]:
        self._thread.join()
        yield from ()
        return self._outcome

    def cancel(self) -> None:
        """Do nothing, since the request ends at its timeout."""


def _find_store(talk: BlobCalls, drive: ref[Driver]) -> BlobStore:
    if (alive := drive()) is None:
        raise InvalidValue(NO_CLIENT)
    return alive(talk.with_blobs(lambda store: store))
