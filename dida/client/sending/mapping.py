"""What `map` and `amap` of tasks and flows return."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Generator, Iterable, Mapping, Sequence, Sized
from typing import Any, Generic, Self, TypeVar
from weakref import finalize

from dida.client.requests.streams import check_map_options
from dida.client.sending import enqueuing
from dida.client.sending.enqueuing import Function
from dida.client.sending.map_window import MapWindow
from dida.errors import BadRequest
from dida.functions.warnings import advise

R = TypeVar("R")

DEFAULT_CONCURRENCY = 500
NEVER_ITERATED = "{} has sent nothing, since its results were never read ({}): loop over them, or use dida.bulk()"


class _Map(ABC):
    _method: str

    def __init__(
        self,
        function: Function,
        options: Sequence[Mapping[str, Any]],
        iterables: Sequence[Any],
        concurrency: int | None,
        return_exceptions: bool,
    ) -> None:
        self._name = f"{function.__name__}.{self._method}"
        if not iterables:
            raise TypeError(f"{self._name} takes an iterable for each parameter, and has got none")
        if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
            raise BadRequest(f"invalid concurrency {concurrency!r}: give a whole number of 1 or more")
        enqueuing.check_sender(function)
        check_map_options(members := enqueuing.members_of(options))
        self._window = MapWindow(function, members, concurrency or DEFAULT_CONCURRENCY, return_exceptions)
        self._iterables = iterables
        self._prepare()
        caller = sys._getframe(2)
        place = f"{caller.f_code.co_filename}, line {caller.f_lineno}"
        self._warning = finalize(self, advise, NEVER_ITERATED.format(self._name, place))

    @abstractmethod
    def _prepare(self) -> None:
        """Raise TypeError if an input cannot be iterated."""

    def __len__(self) -> int:
        """Return the number of all items. Raises TypeError unless every input has a length."""
        if not all(isinstance(each, Sized) for each in self._iterables):
            raise TypeError(f"{self._name} has no length, because one of its inputs has none")
        return min(map(len, self._iterables))

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return f"<{self._name}{', which sends nothing until it is iterated' * self._warning.alive}>"


class Results(_Map, Generic[R]):
    """The values of `task.map`, in the order of its inputs. It sends the items while you iterate over it."""

    _method = "map"

    def _prepare(self) -> None:
        self._values = _values(self._window, zip(*self._iterables, strict=False))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        self._warning.detach()
        value: R = next(self._values)
        return value

    def close(self) -> None:
        """Send no more items. Those that have been sent go on."""
        self._warning.detach()
        self._values.close()


class AsyncResults(_Map, Generic[R]):
    """The same for `task.amap` and `async for`."""

    _method = "amap"

    def _prepare(self) -> None:
        inputs = [aiter(each if isinstance(each, AsyncIterable) else _as_async(iter(each))) for each in self._iterables]
        self._values = _awaited_values(self._window, inputs)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        self._warning.detach()
        value: R = await anext(self._values)
        return value

    async def aclose(self) -> None:
        """Send no more items. Those that have been sent go on."""
        self._warning.detach()
        await self._values.aclose()


def _values(window: MapWindow, inputs: Any) -> Generator[Any, None, None]:
    window.connect()
    while not window.is_finished:
        is_reading = window.begin_reading()
        while is_reading:
            try:
                window.add(next(inputs))
            except StopIteration:
                window.end_input()
            except Exception as problem:  # noqa: BLE001 - it is raised after the earlier results
                window.end_input(problem)
            is_reading = window.wants_input
        if window.should_send:
            window.send()
        if window.has_result:
            yield from window.take_at_once() or [window.drive(window.take())]
        else:
            window.drive(window.wait())


async def _awaited_values(window: MapWindow, inputs: Sequence[AsyncIterator[Any]]) -> AsyncGenerator[Any, None]:
    await enqueuing.off_loop(window.connect)
    drive = enqueuing.awaited_drive(window.talk, window.client._drive)
    while not window.is_finished:
        is_reading = window.begin_reading()
        while is_reading:
            try:
                window.add([await anext(each) for each in inputs])
            except StopAsyncIteration:
                window.end_input()
            except Exception as problem:  # noqa: BLE001 - it is raised after the earlier results
                window.end_input(problem)
            is_reading = window.wants_input
        if window.should_send:
            await enqueuing.off_loop(window.send)
        if window.has_result:
            yield (window.take_at_once() or [await drive(window.take())])[0]
        else:
            await drive(window.wait())


async def _as_async(items: Iterable[Any]) -> AsyncIterator[Any]:
    for item in items:
        yield item
