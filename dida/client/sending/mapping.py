"""The iterators that the `map` and `amap` methods of tasks and flows return."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Generator,
    Iterable,
    Mapping,
    Sequence,
    Sized,
)
from contextlib import closing
from contextvars import copy_context
from functools import partial
from threading import Lock, Timer, current_thread
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar
from weakref import finalize

from dida.client.requests.streams import check_map_options
from dida.client.sending import enqueuing
from dida.client.sending.enqueuing import Function
from dida.client.sending.map_resuming import Resumption
from dida.client.sending.map_window import MAX_READING_SECONDS, MapWindow
from dida.client.sending.shared import test_client
from dida.errors import BadRequest, Unavailable
from dida.functions.origin import is_abandoned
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
        item_key: Callable[..., object] | None = None,
        retry_failed: bool = False,
    ) -> None:
        self._name = f"{function.__name__}.{self._method}"
        if not iterables:
            raise TypeError(f"{self._name} takes an iterable for each parameter, and has got none")
        if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
            raise BadRequest(f"invalid concurrency {concurrency!r}: give a whole number of 1 or more")
        enqueuing.check_sender(function)
        check_map_options(fields := enqueuing.option_fields(options))
        resumption = Resumption(self._name, fields, item_key, retry_failed)
        concurrency = concurrency or DEFAULT_CONCURRENCY
        self._window = MapWindow(self._name, function, fields, resumption, concurrency, return_exceptions)
        self._iterables = iterables
        is_in_memory = all(type(each) in (list, tuple, range, set, dict) for each in iterables)
        self._background_sender = _Meanwhile(self._window, may_block=not is_in_memory and test_client() is None)
        self._is_interrupted = False
        self._prepare()
        self._warning = finalize(self, advise, NEVER_ITERATED.format(self._name, _place_of_caller()))
        self._on_left = finalize(self, self._window.on_left)

    @abstractmethod
    def _prepare(self) -> None:
        """Create the generator of the results. Raises TypeError if an input cannot be iterated."""

    def _begin_item(self) -> None:
        self._warning.detach()
        if self._is_interrupted:
            raise RuntimeError(f"{self._name} was interrupted, and cannot go on: begin anew, or resume it by its key")

    def _on_end(self, reason: BaseException) -> None:
        self._background_sender.stop()
        self._is_interrupted = not isinstance(reason, Exception)
        self._on_left()

    if TYPE_CHECKING:  # a type does not say whether the inputs have a length

        def __len__(self) -> int: ...

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return f"<{self._name}{', which sends nothing until it is iterated' * self._warning.alive}>"


class Results(_Map, Generic[R]):
    """The values of `task.map`, in the order of its inputs. It sends the items while you iterate over it."""

    _method = "map"

    def _prepare(self) -> None:
        self._values = _values(self._window, zip(*self._iterables, strict=False), self._background_sender)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        self._begin_item()
        try:
            value: R = next(self._values)
        except BaseException as problem:
            self._on_end(problem)
            raise
        return value

    def close(self) -> None:
        """Stop sending items. Runs that were already sent continue."""
        self._warning.detach()
        self._values.close()
        self._on_left()


class AsyncResults(_Map, Generic[R]):
    """The values of `task.amap`, in the order of its inputs. It sends the items while `async for` reads it."""

    _method = "amap"

    def _prepare(self) -> None:
        inputs = [aiter(each if isinstance(each, AsyncIterable) else _as_async(iter(each))) for each in self._iterables]
        self._values = _awaited_values(self._window, inputs, self._background_sender)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        self._begin_item()
        try:
            value: R = await anext(self._values)
        except BaseException as problem:
            self._on_end(problem)
            raise
        return value

    async def aclose(self) -> None:
        """Stop sending items. Runs that were already sent continue."""
        self._warning.detach()
        await self._values.aclose()
        self._on_left()


class _WithLength:
    """A mixin that adds `len()` to a map whose inputs all have a length.

    Other maps must not define `__len__`, because libraries assume that `len()` works on any `Sized` object.
    """

    _iterables: Sequence[Any]

    def __len__(self) -> int:
        """Return the total number of items, which is the length of the shortest input."""
        return min(map(len, self._iterables))


class SizedResults(_WithLength, Results[R]):
    """The values of `task.map` over inputs that have a length."""


class SizedAsyncResults(_WithLength, AsyncResults[R]):
    """The values of `task.amap` over inputs that have a length."""


def results_class(method: str, iterables: Sequence[Any]) -> type[_Map]:
    """Return the class of what `map` or `amap` returns for these inputs."""
    if all(map(_has_length, iterables)):
        return SizedResults if method == "map" else SizedAsyncResults
    return Results if method == "map" else AsyncResults


def _is_progress_bar(items: object) -> bool:
    if isinstance(items, Mapping):  # its `__getattr__` might add an item
        return False
    try:
        return hasattr(items, "iterable")  # what tqdm wraps
    except Exception:  # noqa: BLE001 - a `__getattr__` might raise anything
        return False


def _has_length(items: object) -> bool:
    """Return True if an input supports `len()`.

    A progress bar is `Sized` even when it wraps a generator, so it is tested by calling `len()`. Other inputs are not
    called, because counting them might run a query or consume them.
    """
    if not isinstance(items, Sized):
        return False
    if not _is_progress_bar(items):
        return True
    try:
        len(items)
    except Exception:  # noqa: BLE001 - iterating may work all the same
        return False
    return True


def _place_of_caller() -> str:
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return f"{frame.f_code.co_filename}, line {frame.f_lineno}"


class _Meanwhile:
    """Sends the items read so far from a timer thread, while the input iterator blocks.

    The input itself is still read in the caller's thread.
    """

    def __init__(self, window: MapWindow, may_block: bool) -> None:
        self.lock = Lock()
        """The lock that stops the reader from adding an item while the timer thread is sending."""
        self._window = window
        self._may_block = may_block
        self._timer: Timer | None = None

    def begin_reading(self) -> bool:
        """Return True if inputs should be read now."""
        is_reading = self._window.begin_reading()
        if is_reading and self._may_block:
            self._timer = Timer(2 * MAX_READING_SECONDS, copy_context().run, [self._send])
            self._timer.daemon = True
            self._timer.start()
        return is_reading

    def take(self, args: Sequence[Any] | None, problem: Exception | None = None) -> bool:
        """Add one item's arguments to the map, and return True if another input should be read.

        If `args` is None, the input has ended. `problem` is then the error that ended it, if any.
        """
        with self.lock:
            if args is None:
                self._window.end_input(problem)
            else:
                self._window.add(args)
            if not (is_reading := self._window.continue_reading()):
                self.stop()
            return is_reading

    def stop(self) -> None:
        """Cancel the timer, so that nothing is sent in the background until the next round of reading."""
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()

    def _send(self) -> None:
        with self.lock:
            if current_thread() is self._timer and self._window.should_send:
                self._window.send()


def _values(window: MapWindow, inputs: Any, meanwhile: _Meanwhile) -> Generator[Any, None, None]:
    window.connect()
    with closing(window):
        while not window.is_finished:
            is_reading = meanwhile.begin_reading()
            while is_reading:
                try:
                    is_reading = meanwhile.take(next(inputs, None))
                except Exception as problem:  # noqa: BLE001 - it is raised after the earlier results
                    is_reading = meanwhile.take(None, problem)
            _check_attempt()
            if window.should_send:
                window.send()
            if window.has_result:
                yield from window.take_at_once() or window.drive(window.take())
            else:
                window.drive(window.wait())


def _check_attempt() -> None:
    """Raise Unavailable if the map is running inside a task that was cancelled or has timed out.

    The map must check this itself, because a thread cannot be cancelled as a coroutine can.
    """
    if is_abandoned():
        raise Unavailable("the task was cancelled or has timed out, so its map sends no more")


async def _awaited_values(
    window: MapWindow, inputs: Sequence[AsyncIterator[Any]], meanwhile: _Meanwhile
) -> AsyncGenerator[Any, None]:
    await enqueuing.off_loop(window.connect)
    drive = enqueuing.awaited_drive(window.talk, window.client._drive)

    async def take(args: Sequence[Any] | None, problem: Exception | None = None) -> bool:
        work = partial(meanwhile.take, args, problem)
        return await enqueuing.off_loop(work) if meanwhile.lock.locked() else work()

    with closing(window):
        while not window.is_finished:
            is_reading = meanwhile.begin_reading()
            while is_reading:
                try:
                    is_reading = await take([await anext(each) for each in inputs])
                except StopAsyncIteration:
                    is_reading = await take(None)
                except Exception as problem:  # noqa: BLE001 - it is raised after the earlier results
                    is_reading = await take(None, problem)
            if window.should_send:
                await enqueuing.off_loop(window.send)
            if window.has_result:
                for value in window.take_at_once() or await drive(window.take()):
                    yield value
            else:
                await drive(window.wait())


async def _as_async(items: Iterable[Any]) -> AsyncIterator[Any]:
    for item in items:
        yield item
