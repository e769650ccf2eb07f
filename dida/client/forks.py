"""State that a forked child must not share with its parent: sockets, locks and ids."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerProcess(Generic[T]):
    """Holds one value per process, created on first use.

    In a forked child, the value inherited from the parent is passed to `discard`. A fork is detected by comparing
    process ids, because servers that fork in C (uWSGI) do not run Python's fork hooks.
    """

    def __init__(self, make: Callable[[], T], discard: Callable[[T], object] = lambda inherited: None) -> None:
        self._make = make
        self._discard = discard
        self._values: dict[int, T] = {}

    def get(self) -> T:
        """Return this process's value. Safe in any thread."""
        pid = os.getpid()
        if pid not in self._values:
            self._values.setdefault(pid, self._make())
            for other in list(self._values):
                if other != pid and (inherited := self._values.pop(other, None)) is not None:
                    self._discard(inherited)
        return self._values[pid]
