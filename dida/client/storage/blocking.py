"""The storage for a script without a reactor: a connection whose calls block.

    from dida.client import connect

    with connect("localhost:5001", "localhost:5002") as storage:
        storage.write("greeting", "hello")
        print(storage.read("greeting").value)

One of the nodes is enough: it names the others. The first `connect` starts the reactor in a daemon thread. Code that
runs its own reactor uses `dida.client.storage.storage_client.StorageClient`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Event, Lock, Thread
from types import TracebackType
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.python.failure import Failure
from zope.interface import implementer

from dida import errors
from dida.base.addresses import Address, StorageAddress
from dida.base.timestamps import Timestamp
from dida.client.forks import PerProcess
from dida.client.storage.storage_client import StorageClient
from dida.errors import DidaError, UserError
from dida.functions.storage import AsyncStorage, ListableStorage, Storage
from dida.interfaces import IStorage
from dida.protocols.wire.messages import DEFAULT_DEADLINE, Request
from dida.protocols.wire.settings import Duration, as_seconds

DEADLINE_MARGIN_SECONDS = 2.0
"""Extra seconds that a blocking call waits past its deadline, so that the reactor's own error can arrive."""

_starting = PerProcess(Lock)
"""The lock that is held while the reactor is being started, or while a forked child reconnects."""
_reactors: dict[int, Any] = {}
"""The running reactor by process id."""


def blocking(reactor: Any, seconds: float, call: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function in the reactor's thread, and wait for its result. Raises timed-out after `seconds`."""
    answer: SimpleQueue[Any] = SimpleQueue()
    reactor.callFromThread(lambda: maybeDeferred(call, *arguments).addBoth(answer.put))
    try:
        result = answer.get(timeout=seconds)
    except Empty:
        raise DidaError(errors.TIMED_OUT, f"no reply within {seconds:g} s") from None
    if isinstance(result, Failure):
        result.raiseException()
    return result


@implementer(IStorage)
class BlockingStorage(Storage):
    """A blocking wrapper of an asynchronous storage, for threads other than the reactor's."""

    def __init__(self, reactor: Any, storage: AsyncStorage) -> None:
        self._reactor = reactor
        self._storage = storage
        self.deadline = storage.deadline

    def call(self, request: Request) -> Any:
        return self._wait(self._storage.call, request)

    def _wait(self, call: Callable[..., Any], *arguments: Any) -> Any:
        return blocking(self._reactor, self.deadline + DEADLINE_MARGIN_SECONDS, call, *arguments)


class Client(BlockingStorage, ListableStorage):
    """A blocking storage client for any thread but the reactor's. Call `close`, or use it in a `with` statement."""

    def __init__(self, reactor: Any, storage_client: StorageClient) -> None:
        super().__init__(reactor, storage_client)
        self._storage_client = storage_client
        self._pid = os.getpid()
        blocking(reactor, self.deadline, storage_client.start)

    def _wait(self, call: Callable[..., Any], *arguments: Any) -> Any:
        if self._pid != os.getpid():
            self._reconnect()
        return super()._wait(getattr(self._storage_client, call.__name__), *arguments)

    def _reconnect(self) -> None:
        """Open new connections in a forked child process, because the parent's reactor thread does not run there."""
        reactor = _running_reactor(self.deadline)
        with _starting.get():
            if self._pid != os.getpid():
                own = StorageClient(reactor, self._storage_client.replicas.living, self.deadline)
                own.after.update(self.after)
                Client.__init__(self, reactor, own)

    @property
    def after(self) -> Timestamp:
        """The timestamp of the updates that this client has seen.

        Pass it as `{"after": …}` to a run that must see those updates.
        """
        return dict(self._storage_client.after)

    def close(self) -> None:
        """Close the connection."""
        self._wait(self._storage_client.stop)

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, problem: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def connect(*urls: str, deadline: Duration = DEFAULT_DEADLINE) -> Client:
    """Connect to the storage, and return a blocking client.

    Each of `urls` is a node's URL, or REPLICA=ID@URL. `deadline` is the timeout for one call, in seconds.
    """
    from twisted.python.threadable import isInIOThread

    if not urls:
        raise UserError("missing storage node: write connect('localhost:5001')")
    members = [_member(number, url) for number, url in enumerate(urls, 1)]
    deadline = as_seconds(deadline, "deadline")
    running = _running_reactor(deadline)
    if isInIOThread():
        raise UserError("connect() blocks, and this is the reactor's thread: use dida.client.StorageClient")
    return Client(running, StorageClient(running, members, deadline))


def _running_reactor(seconds: float) -> Any:
    """Return this process's reactor, started in a thread if need be. A forked child gets one of its own."""
    from twisted.internet import reactor

    with _starting.get():
        if os.getpid() not in _reactors:
            fresh = type(reactor)() if _reactors else reactor  # type: ignore[call-arg]
            _reactors.clear()
            _reactors[os.getpid()] = fresh
        running = _reactors[os.getpid()]
        if not running.running:
            started = Event()
            running.callWhenRunning(started.set)
            Thread(target=running.run, kwargs={"installSignalHandlers": False}, name="reactor", daemon=True).start()
            started.wait(seconds)
    return running


def _member(number: int, url: str) -> StorageAddress:
    """Parse a storage node's address.

    If `url` has no replica number, `number` is used until the storage nodes report the real one.
    """
    if "@" in url:
        return StorageAddress.parse(url)
    address = Address.parse(url)
    return StorageAddress(number, str(address), address)
