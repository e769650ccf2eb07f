"""The base of the blocking, asyncio and Twisted drivers, which perform the I/O that a client's calls yield.

Requests go to the nodes directly, or through an HTTP gateway.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from functools import partial, wraps
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, get_overloads, overload

from dida.base.addresses import Address, ProxiedAddress
from dida.blobs.access import BLOB_GATEWAY, StoreAccess, accesses
from dida.client.effects import Ask, Call, Compute, Pause, UseBlobs
from dida.client.forks import PerProcess
from dida.errors import DidaError, SpeaksHttp
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Reply

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore

T = TypeVar("T")
P = ParamSpec("P")
T_co = TypeVar("T_co", covariant=True)


class Blocking:
    """A base class for blocking clients.

    It makes `help` and type checkers show that the methods decorated with `@driven` return plain values.
    """

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _declare(cls, lambda result: result)


class Awaited:
    """A base class for async clients.

    It makes `help` and type checkers show that the methods decorated with `@driven` return awaitables. Frameworks take
    such methods for coroutine functions, and so await them instead of calling them in a thread.
    """

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _declare(cls, lambda result: GenericAlias(Awaitable, result))
        for _, method in inspect.getmembers(cls, inspect.isfunction):
            results = [str(each.__annotations__.get("return")) for each in get_overloads(method) or [method]]
            if all(result.removeprefix("collections.abc.").startswith("Awaitable[") for result in results):
                _mark_as_coroutine_function(method)


def _mark_as_coroutine_function(method: Any) -> None:
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(method)
    else:
        import asyncio  # a blocking client does without

        method._is_coroutine = vars(asyncio.coroutines)["_is_coroutine"]


class _Method(Protocol[P, T_co]):
    @overload
    def __get__(self, instance: Blocking, owner: object, /) -> Callable[P, T_co]: ...
    @overload
    def __get__(self, instance: Awaited, owner: object, /) -> Callable[P, Awaitable[T_co]]: ...


def driven(call: Callable[Concatenate[Any, P], Call[T_co]]) -> _Method[P, T_co]:
    """Turn a method that returns a `Call` into one that runs the call with the instance's driver.

    So one definition serves both the blocking and the awaitable client.
    """

    @wraps(call)
    def method(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self._drive(call(self, *args, **kwargs))

    return cast("_Method[P, T_co]", method)


def _declare(kind: type, returns: Callable[[str], object]) -> None:
    """Correct the return annotations of a class's `@driven` methods.

    The class gets its own copy of each method, annotated with the type that callers really receive. `help` and
    `inspect` would otherwise show `Call[...]`.
    """
    for name, shared in inspect.getmembers(kind, inspect.isfunction):
        declared = str(shared.__annotations__.get("return")) if hasattr(shared, "__wrapped__") else ""
        if declared.startswith("Call["):
            method: Any = driven(inspect.unwrap(shared))
            result = returns(declared.removeprefix("Call[").removesuffix("]"))
            method.__annotations__ = {**shared.__annotations__, "return": result}
            method.__signature__ = inspect.signature(shared).replace(return_annotation=result)
            setattr(kind, name, method)


class Begun(Protocol):
    """A request in flight, which can be awaited or cancelled."""

    def __await__(self) -> Generator[Any, Any, Reply | DidaError]: ...

    def cancel(self) -> object:
        """Abandon the request."""


class Driver(ABC):
    """Performs the I/O of a client's calls, and lets only one thread at a time run their logic.

    If one of `urls` turns out to be a gateway, all requests go through it, with `token` if there is one.
    """

    stand_in: Driver | None = None
    """A driver that answers requests in place of the real system.

    `dida debug` sets it on the class. It then applies to each client in this process that does not bypass it.
    """

    def __init__(self, urls: Collection[Address] = (), token: str | None = None) -> None:
        self._urls = urls
        self._token = token
        self._gateway: Address | None = None
        self._lock = PerProcess(threading.Lock)
        self.blob_access = StoreAccess()
        accesses.add(self.blob_access)

    def take_turns_with(self, other: Driver) -> None:
        """Share another driver's lock, so that both may safely run the calls of the same client."""
        self._lock = other._lock

    async def result(self, call: Call[T]) -> T:
        """Run a call to completion, performing each action that it yields, and return its result."""
        lock = self._lock.get()
        given: Any = None
        begun: dict[tuple[Address, type], Begun] = {}
        try:
            while True:
                try:
                    with lock:
                        step = call.throw(given) if isinstance(given, DidaError) else call.send(given)
                except StopIteration as end:
                    result: T = end.value
                    return result
                try:
                    if isinstance(step, UseBlobs):
                        given = await self._use_blobs(step)
                    elif isinstance(step, Compute):
                        given = await self.blocking(step.work)
                    elif isinstance(step, Pause):
                        given = await self.pause(step.seconds)
                    elif (begun or step.ahead) and self.stand_in is None:
                        given = await self._reply_together(step, begun)
                    else:
                        given = await self._reply(step)
                except DidaError as problem:
                    given = problem
        finally:
            call.close()
            for each in begun.values():
                each.cancel()

    async def _reply_together(self, step: Ask, begun: dict[tuple[Address, type], Begun]) -> Reply | DidaError:
        """Send a request, and return its reply or error.

        The requests in `step.ahead` are started in the background, if the driver supports that. `begun` holds them
        until their replies are needed. A request that is already in `begun` is not sent again.
        """
        own = begun.pop((step.address, type(step.request)), None)
        for ask in step.ahead:
            key = ask.address, type(ask.request)
            if key not in begun and (started := self.begin(partial(self._outcome, ask))) is not None:
                begun[key] = started
        return await (self._outcome(step) if own is None else own)

    async def _outcome(self, step: Ask) -> Reply | DidaError:
        try:
            return await self._reply(step)
        except DidaError as problem:
            return problem

    def begin(self, work: Callable[[], Coroutine[Any, Any, Reply | DidaError]]) -> Begun | None:
        """Start a request in the background. Return None if this driver does one thing at a time."""
        return None

    def blob_store(self, location: str, gateway: str = "") -> BlobStore:
        """Return the store at a location, as this client can reach it."""
        if self._gateway is not None:
            return _gateway_store(self._gateway, self.access(), self._token)
        from dida.blobs.fallback import FallbackStore  # slow to import
        from dida.blobs.store import store_at

        store = store_at(location, timed=True)
        if not gateway or os.environ.get(BLOB_GATEWAY):  # a gateway must not ask itself
            return store
        return FallbackStore(store, partial(_gateway_store, Address.parse(gateway), self.access(), self._token))

    def access(self) -> Access:
        """Return the credentials with which a blocking connection authenticates this client."""
        return Access()

    async def _use_blobs(self, step: UseBlobs) -> Any:
        store = self.blob_store(step.location, step.gateway)
        self.blob_access.find = lambda: store
        self.blob_access.is_known = True
        return await self.blocking(lambda: step.work(store))

    async def blocking(self, work: Callable[[], T]) -> T:
        """Call a blocking function, and return its result.

        An awaitable client's driver normally uses another thread, so that its event loop is not blocked.
        """
        from dida.functions.large import in_thread  # slow to import, and the blocking client does without

        return await in_thread(work)

    async def _reply(self, step: Ask) -> Reply:
        if self.stand_in is not None:
            return await self.stand_in.ask(step)
        if self._gateway is None and not isinstance(step.address, ProxiedAddress):
            try:
                return await self.ask(step)
            except SpeaksHttp:
                if step.address not in self._urls:
                    raise
        from dida.client.connections import relay  # http.client is slow to import, and few clients need it

        gateway = self._gateway or step.address
        response = await self.post(gateway, relay.encode(gateway, step, self._token), step.timeout)
        reply = relay.decode(gateway, step.request, response, self._token)
        self._gateway = gateway
        return reply

    @abstractmethod
    async def ask(self, step: Ask) -> Reply:
        """Send a request to its node and return the reply. Raises DidaError if there is none."""

    @abstractmethod
    async def post(self, address: Address, data: bytes, timeout: float) -> bytes:
        """Send bytes on a new connection and return all that arrives until it closes. Raises DidaError."""

    @abstractmethod
    async def pause(self, seconds: float) -> object:
        """Wait for `seconds`."""


def _gateway_store(gateway: Address, access: Access, token: str | None) -> BlobStore:
    from dida.client.connections.gateway_blobs import GatewayStore  # slow to import

    return GatewayStore(gateway, access, token)


def is_debugging() -> bool:
    """Return True in the process of `dida debug`."""
    return Driver.stand_in is not None


def open_test_client() -> Any:
    """Return the innermost `LocalClient` whose `with` block is running, or None."""
    return next(reversed(getattr(sys.modules.get("dida.testing.client"), "entered", ())), None)
