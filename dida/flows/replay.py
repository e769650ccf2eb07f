"""Drives a flow's coroutines. Events are delivered one at a time, and each runs them until all are waiting again.

So the commands depend only on the sequence of events, never on how those are grouped into turns.
"""

from __future__ import annotations

import inspect
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cached_property
from itertools import takewhile
from random import Random
from traceback import walk_stack
from types import coroutine
from typing import Any, NoReturn, TypeVar

from dida.errors import InvalidValue
from dida.flows.errors import Cancelled, Restart, awaiting, failure, foreign, place
from dida.flows.no_loop import no_loop
from dida.functions.definition import Stop
from dida.functions.encoding import Codec
from dida.wire.flows import Command, Event, Turned, page

E = TypeVar("E", bound=BaseException)

MAX_OPEN = 10_000
"""The most calls and waits of one flow at a time."""
MAX_UNSENT = 400_000
_SUSPENDED = object()


class _Discarded(BaseException):
    """Unlike GeneratorExit, it lets a coroutine await again."""


@coroutine
def _suspend() -> Generator[object, None, None]:
    yield _SUSPENDED


async def _awaited(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


class Task:
    """One coroutine. It is appended to `ended` when it ends."""

    __slots__ = ("calls", "cancelled", "code", "ended", "error", "parent", "value")

    def __init__(self, code: Coroutine[Any, Any, Any], parent: Task | None, ended: deque[Task]) -> None:
        self.code: Coroutine[Any, Any, Any] | None = code
        self.parent = parent
        self.ended = ended
        self.value: Any = None
        self.error: BaseException | None = None
        self.cancelled = False
        self.calls: list[int] = []
        """Its calls, and those of its subtasks, until it was cancelled."""


class Replay:
    """One execution of a flow. `main` is its coroutine function, and `file` the path of its code."""

    def __init__(self, run: str, file: str, main: Callable[[Replay], Coroutine[Any, Any, str]]) -> None:
        self.run = run
        self.file = file
        self.seed = ""
        self.time = 0.0
        self.uuids = 0
        self.events = 0
        self.bytes = 0
        self.closed = False
        self.targets: dict[str, Any] = {}
        """The functions that it has called, by name: tests run these, wherever they are defined."""
        self._main = main
        self._root: Task | None = None
        self._current: Task | None = None
        self._tasks: dict[Task, None] = {}
        self._ready: deque[Task] = deque()
        self._commands = 0
        self._unsent: list[Command] = []
        self._before = (0, 0)
        """The numbers of events and commands before the current event."""
        self._open: dict[int, Task] = {}
        self._outcomes: dict[int, Event] = {}
        self._signals: defaultdict[str, deque[Event]] = defaultdict(deque)
        self._listeners: defaultdict[str, dict[int, Task]] = defaultdict(dict)
        self._context: Context = copy_context()

    @cached_property
    def random(self) -> Random:
        """The flow's generator."""
        return Random(self.seed)

    def turn(self, events: Iterable[Event]) -> Turned:
        """Deliver events, and return a page of the commands that have not been returned yet."""
        with no_loop(self.run, self._on_asyncio):
            for event in events:
                if not self.closed:
                    self._context.run(self._deliver, event)
        if self.closed:
            self.close()
        commands = page(self._unsent)
        del self._unsent[: len(commands)]
        return Turned(commands, bool(self._unsent))

    def close(self) -> None:
        """Discard the coroutines. That runs their `finally` blocks, from which no command escapes."""
        self.closed = True
        tasks, self._tasks = self._tasks, {}
        for task in tasks:
            self._current = task
            with suppress(BaseException):
                for _ in range(1000):  # each await in a `finally` block takes another one
                    if task.code is not None:
                        self._context.run(task.code.throw, _Discarded())

    def _deliver(self, event: Event) -> None:
        self._before, self.time = (self.events, self._commands), max(self.time, event.time)
        self.events += 1
        if event.kind == "start":
            self.seed = event.id
            self._root = self._spawn(self._main(self), deque())
        elif event.kind == "signal":
            self._signals[event.name].append(event)
            if listeners := self._listeners.get(event.name):
                self._step(next(iter(listeners.values())))
        elif event.kind == "cancel" and self._root is not None:
            self._step(self._root, self.caused(Cancelled()))
        elif event.target in self._open:
            self._outcomes[event.target] = event
            self._step(self._open[event.target])
        while self._ready:
            self._step(self._ready.popleft())
        if self._root is not None and self._root.code is None:
            self._finish(self._end_of(self._root))

    def _end_of(self, root: Task) -> Command:
        if isinstance(root.error, Restart):
            return Command("restart", value=root.error.args[0])
        if isinstance(root.error, Stop):
            return Command("stop", value=root.error.output)
        return Command("return", value=root.value) if root.error is None else failure(root.error, self.file)

    def _finish(self, end: Command) -> None:
        if not self.closed:
            self._unsent.append(end)
            self.closed = True

    def _spawn(self, awaitable: Awaitable[Any], ended: deque[Task]) -> Task:
        task = Task(awaitable if inspect.iscoroutine(awaitable) else _awaited(awaitable), self._current, ended)
        self._tasks[task] = None
        self._step(task)
        return task

    def _step(self, task: Task, error: BaseException | None = None) -> None:
        """Resume a task. Every wait checks its condition again, so a needless step does no harm."""
        if task.code is None or self.closed:
            return
        before, self._current = self._current, task
        try:
            if (task.code.send(None) if error is None else task.code.throw(error)) is not _SUSPENDED:
                self._fail_as_foreign()
            return
        except StopIteration as end:
            task.value = end.value
        except BaseException as problem:  # noqa: BLE001 - it is the author's code, and its outcome
            task.error = problem
        finally:
            self._current = before
        task.code = None
        del self._tasks[task]
        task.ended.append(task)
        if task.parent is not None:
            self._ready.append(task.parent)

    def _fail_as_foreign(self) -> None:
        """End the flow, at the innermost line of its own that the current task is running or suspended in."""
        stack = list(walk_stack(inspect.currentframe()))
        running = list(takewhile(lambda each: each[0].f_code is not Replay._step.__code__, stack))
        suspended = [each for outer in reversed(list(_lineage(self._current))) for each in awaiting(outer.code)]
        self._finish(foreign(place([*reversed(stack), *suspended, *reversed(running)], self.file)))

    def _on_asyncio(self) -> NoReturn:
        self._fail_as_foreign()
        raise _Discarded

    def caused(self, error: E) -> E:
        """Mark an exception as the result of the current event."""
        vars(error)["rewind"] = self._before
        return error

    def emit(self, command: Command) -> int:
        """Issue a command, and return its number."""
        if len(self._unsent) >= MAX_UNSENT:
            raise InvalidValue(f"the flow has issued {MAX_UNSENT} commands without waiting: is it in an endless loop?")
        if not self.closed:
            self._unsent.append(command)
        self._commands += 1
        return self._commands - 1

    def _begin(self, command: Command) -> int:
        if self._current is None:
            raise InvalidValue("a flow's calls can only be awaited by the flow itself")
        if len(self._open) >= MAX_OPEN:
            raise InvalidValue(f"a flow can wait for at most {MAX_OPEN} calls at once: use flow.map")
        self._open[number := self.emit(command)] = self._current
        return number

    def _leave(self, number: int, settled: bool = False) -> None:
        del self._open[number]
        if self._outcomes.pop(number, None) is None and not settled:
            self.emit(Command("drop", target=number))

    async def outcome(self, command: Command) -> Event:
        """Issue a call or a timer, and return the event that ends it."""
        number = self._begin(command)
        for task in _lineage(self._current) if command.kind == "call" else ():
            if task.cancelled:
                break
            task.calls.append(number)
        try:
            while number not in self._outcomes:
                await _suspend()
            return self._outcomes[number]
        finally:
            self._leave(number)

    async def signal(self, wait: Command, codec: Codec) -> Any:
        """Return the next signal that the codec accepts. Raises TimeoutError."""
        number, unread, taken = self._begin(wait), self._signals[wait.name], False
        self._listeners[wait.name][number] = self._open[number]
        try:
            while number not in self._outcomes:
                while unread:
                    event = unread.popleft()
                    try:
                        value, taken = codec.decode(event.value, f"value for signal {wait.name}"), True
                    except InvalidValue as problem:
                        self.emit(Command("take", event.id, str(problem)[:500], number))
                    else:
                        self.emit(Command("take", event.id, target=number))
                        return value
                await _suspend()
            raise self.caused(TimeoutError(f"no signal {wait.name} within {wait.seconds:g} s"))
        finally:
            del self._listeners[wait.name][number]
            self._leave(number, taken)

    async def fan_out(
        self, awaitables: Iterable[Awaitable[Any]], limit: float, decisive: Callable[[Task], bool]
    ) -> tuple[list[Task], Task | None]:
        """Run at most `limit` at a time, until all have ended or one is `decisive`. Return the tasks and that one."""
        tasks: list[Task] = []
        ended: deque[Task] = deque()
        rest, running = iter(awaitables), 0
        try:
            while True:
                if ended:
                    running -= 1
                    if decisive(task := ended.popleft()):
                        return tasks, task
                elif running < limit and not self.closed and (following := next(rest, None)) is not None:
                    running += 1
                    tasks.append(self._spawn(following, ended))
                elif running or self.closed:
                    await _suspend()
                else:
                    return tasks, None
        finally:
            for task in tasks:
                task.cancelled = True
                self._step(task, Cancelled())
            for unstarted in filter(inspect.iscoroutine, rest) if isinstance(awaitables, tuple) else ():
                unstarted.close()
            for task in tasks:
                while task.code is not None and not self.closed:  # it is cleaning up
                    await _suspend()


def _lineage(task: Task | None) -> Iterator[Task]:
    while task is not None:
        yield task
        task = task.parent
