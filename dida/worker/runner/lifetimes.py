"""Closes users' resources at shutdown, and after a code reload once the steps that may use them have finished."""

from __future__ import annotations

from contextlib import suppress
from threading import Thread
from typing import Any

from dida.functions.resources import CLOSE_TIMEOUT, Resource, close_resources, open_resources


class ResourceLifetimes:
    """Tracks running attempts, so that outdated resources are closed only when none can be using them.

    All methods run on the reactor's thread. The closing is the user's code, and runs in another thread.
    """

    def __init__(self) -> None:
        self._running: set[object] = set()
        self._retired: dict[Resource[Any], set[object]] = {}
        """Outdated resources, each with the attempts that were running when that was noticed."""

    def enter(self, attempt: object) -> None:
        """Note that an attempt begins."""
        self._running.add(attempt)

    def leave(self, attempt: object) -> None:
        """Note that an attempt has ended."""
        self._running.discard(attempt)
        if self._retired:
            self.look()

    def look(self) -> None:
        """Close the resources of reloaded code that no step can be using."""
        for each in open_resources():
            if each.outdated and each not in self._retired:
                self._retired[each] = set(self._running)
        unused = [each for each, users in self._retired.items() if users.isdisjoint(self._running)]
        for each in unused:
            del self._retired[each]
        _close(unused, 0.0)

    def stop(self) -> None:
        """Close all resources."""
        _close(open_resources(), CLOSE_TIMEOUT)


def _close(resources: list[Resource[Any]], wait: float) -> None:
    if resources:
        with suppress(RuntimeError):  # no more threads: they stay open until the next look
            thread = Thread(target=close_resources, args=(resources,), daemon=True)
            thread.start()
            thread.join(wait)
