"""`dida.Flow`: the first parameter of a flow."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from random import Random
from typing import Any, NoReturn, TypedDict, TypeVar, Unpack, overload
from uuid import NAMESPACE_URL, UUID, uuid5

import msgspec

from dida.chains.records import MAX_OUTPUT
from dida.errors import BadRequest, InvalidValue
from dida.flows.errors import Restart, StepFailed, is_foreign
from dida.flows.replay import MAX_OPEN, Replay, Task
from dida.functions.context import EPOCH
from dida.functions.definition import Definition, encode_call, name_of
from dida.functions.encoding import codec, encode, type_name
from dida.records import MAX_OPERATORS, is_class_name
from dida.wire.flows import CallOptions, Command
from dida.wire.runs import MAX_DELAY
from dida.wire.settings import parse_duration

T = TypeVar("T")
Target = Callable[..., Any] | str
Duration = float | timedelta | str


class FlowOptions(TypedDict, total=False):
    """The arguments of `Flow.options`."""

    undo: Target | None
    queue: str | None
    queue_key: str | None
    priority: int
    delay: Duration
    deadline: Duration | None
    application: str


class Flow:
    """Everything that a flow may wait for. Its code is replayed, so all I/O, clocks and chance go through here."""

    def __init__(
        self, replay: Replay, definition: Definition, options: CallOptions | None = None, undo: Target | None = None
    ) -> None:
        self.id = replay.run
        """The id of the flow's run, to which signals are sent."""
        self._replay = replay
        self._definition = definition
        self._options = options
        self._undo = undo

    def options(self, **options: Unpack[FlowOptions]) -> Flow:
        """Return the same calls with run options.

        ``undo`` is a compensation that gets the arguments of the call, and is owed exactly if the call succeeds.
        """
        undo = options.pop("undo", self._undo)
        given = msgspec.to_builtins(self._options or {}) | options
        plain = {name: _number(each, name) if name in ("delay", "deadline") else each for name, each in given.items()}
        try:
            checked = msgspec.convert({name: each for name, each in plain.items() if each is not None}, CallOptions)
        except msgspec.ValidationError as problem:
            names = ", ".join(FlowOptions.__annotations__)
            raise InvalidValue(f"invalid flow.options: {problem}; the options are {names}") from None
        return Flow(self._replay, self._definition, checked, undo)

    @overload
    async def call(self, function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any) -> T: ...
    @overload
    async def call(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T: ...
    @overload
    async def call(self, function: str, /, *args: Any, **kwargs: Any) -> Any: ...
    async def call(self, function: Target, /, *args: Any, **kwargs: Any) -> Any:
        """Run an operator or another flow, and return its value.

        :raises StepFailed: if it fails, after its own retries.
        """
        input, result = encode_call(function, args, kwargs)
        return result.decode(await self._call([function], input, args, kwargs), f"result of {name_of(function)}")

    async def run(self, input: Any, operators: Sequence[Target]) -> str:
        """Run a chain of functions and classes, and return its output as text.

        :raises StepFailed: if a step fails.
        """
        if isinstance(operators, str) or not 0 < len(operators) <= MAX_OPERATORS:
            raise InvalidValue(f"flow.run takes a list of 1 to {MAX_OPERATORS} operators")
        return await self._call(operators, encode(input, "the input"), (input,), {})

    async def _call(self, chain: Sequence[Target], input: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        name = " ".join(map(self._name, chain))
        undo = (self._name(self._undo), _fitting(encode_call(self._undo, args, kwargs)[0])) if self._undo else None
        command = Command("call", name, _fitting(input), options=self._options, undo=undo)
        event = await self._replay.outcome(command)
        if event.kind == "error":
            raise self._replay.caused(StepFailed(name, event.name, event.value, event.id))
        return event.value

    def _name(self, target: Target) -> str:
        name = name_of(target)
        if not (isinstance(name, str) and is_class_name(name)):
            raise InvalidValue(f"{target!r} is not an operator: give a decorated function, a class or a name")
        self._replay.targets[name] = target
        return name

    async def map(
        self, function: Target, items: Iterable[Any], *, concurrency: int = 100, return_exceptions: bool = False
    ) -> list[Any]:
        """Call a function with each item, at most ``concurrency`` at a time, and return the results in order.

        The first failure cancels the rest, unless ``return_exceptions`` puts failures in the list.
        """
        if not (isinstance(concurrency, int) and concurrency > 0):
            raise InvalidValue(f"the concurrency of flow.map must be a positive integer, not {concurrency!r}")
        if isinstance(items, set | frozenset):  # their order differs from process to process
            items = sorted(items, key=lambda item: encode(item, "an item"))
        calls = (self.call(function, item) for item in items)
        return await self._all(calls, min(concurrency, MAX_OPEN // 2), return_exceptions)

    async def gather(self, *calls: Awaitable[Any], return_exceptions: bool = False) -> list[Any]:
        """Wait for all calls, or for your own coroutines that make them. Failures are handled as in `map`."""
        return await self._all(_awaitables(calls, "gather"), len(calls), return_exceptions)

    async def _all(self, calls: Iterable[Awaitable[Any]], limit: int, tolerant: bool) -> list[Any]:
        def fails(task: Task) -> bool:
            error = task.error
            return error is not None and not (tolerant and isinstance(error, Exception) and not is_foreign(error))

        tasks, failed = await self._replay.fan_out(calls, limit, fails)
        if failed is not None and failed.error is not None:
            raise failed.error
        return [task.value if task.error is None else task.error for task in tasks]

    async def first(self, *calls: Awaitable[Any]) -> Any:
        """Return the value, or raise the exception, of the call that ends first. The others are cancelled."""
        tasks, winner = await self._replay.fan_out(_awaitables(calls, "first"), len(calls), lambda task: True)
        if winner is None:
            raise InvalidValue("flow.first needs at least one call")
        for number in sorted((each for task in tasks if task is not winner for each in task.calls), reverse=True):
            self._replay.emit(Command("undo", target=number))
        if winner.error is not None:
            raise winner.error
        return winner.value

    async def sleep(self, seconds: Duration) -> None:
        """Wait without holding a thread. The timer survives crashes."""
        await self._replay.outcome(Command("wait", seconds=_seconds(seconds)))

    @overload
    async def signal(self, name: str, type: type[T], timeout: Duration | None = None) -> T: ...
    @overload
    async def signal(self, name: str, type: Any = Any, timeout: Duration | None = None) -> Any: ...
    async def signal(self, name: str, type: Any = Any, timeout: Duration | None = None) -> Any:
        """Return the next signal of that name, even one sent earlier. Signals of another type are rejected.

        :raises TimeoutError: if none arrives within ``timeout``.
        """
        if not (isinstance(name, str) and 0 < len(name) <= 200):
            raise InvalidValue(f"a signal's name must have 1 to 200 characters, not {name!r}")
        seconds = None if timeout is None else _seconds(timeout)
        return await self._replay.signal(Command("wait", name, type_name(type), seconds=seconds), codec(type))

    def on_failure(self, function: Target, /, *args: Any, **kwargs: Any) -> None:
        """Register a compensation. If the flow fails or is cancelled, they run newest first."""
        input = _fitting(encode_call(function, args, kwargs)[0])
        self._replay.emit(Command("owe", self._name(function), input, options=self._options))

    def restart(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Continue as the same run with new arguments and an empty history. Unread signals and compensations stay."""
        raise Restart(_fitting(self._definition.signature.encode(args, kwargs)))

    def now(self) -> datetime:
        """Return the time, in UTC, of the event that last woke the flow."""
        return EPOCH + timedelta(seconds=self._replay.time)

    def uuid(self) -> UUID:
        """Return a new UUID. Every replay gets the same sequence."""
        self._replay.uuids += 1
        return uuid5(NAMESPACE_URL, f"dida:{self._replay.seed}/{self._replay.uuids}")

    @property
    def random(self) -> Random:
        """A generator that gives the same sequence in every replay. Do not use it for secrets."""
        return self._replay.random


def _fitting(input: str) -> str:
    if (size := len(input.encode())) > MAX_OUTPUT:
        raise InvalidValue(f"the arguments have {size} bytes, more than {MAX_OUTPUT}: store them and pass their key")
    return input


def _number(given: Duration, name: str) -> float:
    if isinstance(given, str):
        try:
            return parse_duration(given, name)
        except BadRequest as problem:
            raise InvalidValue(problem.words[0]) from None
    return given.total_seconds() if isinstance(given, timedelta) else given


def _seconds(given: Duration) -> float:
    seconds = _number(given, "duration")
    if not (isinstance(seconds, int | float) and seconds <= MAX_DELAY):
        raise InvalidValue(f"expected seconds or a timedelta of at most ten years, not {given!r}")
    return max(0.0, float(seconds))


def _awaitables(calls: tuple[Awaitable[Any], ...], method: str) -> tuple[Awaitable[Any], ...]:
    if not all(map(inspect.isawaitable, calls)):
        raise InvalidValue(f"flow.{method} takes calls that are not awaited yet, as in flow.{method}(*calls)")
    return calls
