"""Matches a running flow's unread signals with its waits for them."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Awaitable, Iterable
from heapq import heappop, heappush
from inspect import iscoroutine
from typing import Any
from weakref import WeakKeyDictionary

from dida.protocols.wire.flows import Event


class Mailbox:
    """Holds a flow's unread signals, and its pending waits for signals.

    A signal is identified by the number of its event. A wait is identified by the number of the command that began it.
    """

    def __init__(self) -> None:
        self._unread: defaultdict[str, deque[tuple[int, Event]]] = defaultdict(deque)
        self._waits: defaultdict[str, dict[int, None]] = defaultdict(dict)
        self._matches: list[tuple[int, str]] = []
        """A heap of (event number, name) for the oldest unread signal of each awaited name. Entries may be stale."""
        self._admitted: int | None = None

    def add(self, number: int, signal: Event) -> None:
        """Queue a signal until a wait reads it."""
        self._unread[signal.name].append((number, signal))
        self._match(signal.name)

    def listen(self, name: str, wait: int) -> None:
        """Register a wait for the signals with this name."""
        self._waits[name][wait] = None
        self._match(name)

    def leave(self, name: str, wait: int) -> None:
        """Unregister a wait."""
        del self._waits[name][wait]

    def listener(self, name: str) -> int | None:
        """Return the id of the oldest pending wait for the signal `name`, or None if there is none."""
        return next(iter(self._waits.get(name, ())), None)

    def _match(self, name: str) -> None:
        if self._unread.get(name) and self._waits.get(name):
            heappush(self._matches, (self._unread[name][0][0], name))

    def admit_next(self) -> int | None:
        """Choose which pending wait receives a signal next. Return its id, or None if no wait has a signal.

        The oldest signal that is awaited goes first. If several waits want that signal, the oldest wait gets it.
        """
        self._admitted = None
        while self._matches and self._admitted is None:
            number, name = heappop(self._matches)
            if self._unread[name] and self._unread[name][0][0] == number:
                self._admitted = self.listener(name)
        return self._admitted

    def take(self, name: str, wait: int, at_once: bool) -> tuple[int, Event] | None:
        """Remove and return the oldest unread signal called `name`, as (event number, event).

        Return None if there is no such signal. Also return None if `admit_next` has not chosen this `wait`, unless
        `at_once` is set.
        """
        if not (self._unread.get(name) and (at_once or wait == self._admitted)):
            return None
        self._admitted, found = None, self._unread[name].popleft()
        self._match(name)
        return found


class Races:
    """Remembers which signals a flow has passed to `flow.first` together with a sleep.

    Such a sleep is those signals' timeout. A signal or a sleep inside one of the user's coroutines does not count.
    """

    def __init__(self) -> None:
        self._names: WeakKeyDictionary[Awaitable[Any], str] = WeakKeyDictionary()
        self._rivals: WeakKeyDictionary[Awaitable[Any], tuple[str, ...]] = WeakKeyDictionary()

    def add_wait(self, wait: Awaitable[Any], name: str) -> None:
        """Register the coroutine of a wait for the signal `name`, or of a sleep if `name` is empty."""
        self._names[wait] = name

    def begin(self, branches: Iterable[Awaitable[Any]]) -> None:
        """Note that these branches are about to race."""
        waits = {each: self._names[each] for each in branches if iscoroutine(each) and each in self._names}
        signals = tuple(dict.fromkeys(filter(None, waits.values())))
        for wait, name in waits.items():
            if not name:
                self._rivals[wait] = signals

    def rivals_of(self, branch: Awaitable[Any]) -> tuple[str, ...]:
        """Return the signals that race with a branch, if that branch is nothing but a sleep."""
        return self._rivals.get(branch, ())
