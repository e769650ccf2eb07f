"""The order in which ended runs are dropped when there is no room, for plain and durable runs alike."""

from __future__ import annotations

from collections import OrderedDict
from itertools import count
from typing import Generic, TypeVar

T = TypeVar("T")

SUCCESS_SHARE = 0.25
"""The fraction of the retention limit for ended runs that is reserved for successful runs.

Below this fraction, an older failure is dropped instead of a success. Clients may not have read the successful results
yet.
"""


class EndedRuns(Generic[T]):
    """Ended runs with their sizes.

    Successes are dropped first, because a failure may still need a person. `SUCCESS_SHARE` limits that preference.
    """

    def __init__(self) -> None:
        self._successes: OrderedDict[T, tuple[int, int]] = OrderedDict()
        """The successful runs, oldest first, each with its sequence number among all ended runs, and its size."""
        self._failures: OrderedDict[T, tuple[int, int]] = OrderedDict()
        self._places = count(1)
        self._success_bytes = 0
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._successes) + len(self._failures)

    def __contains__(self, run: T) -> bool:
        return run in self._successes or run in self._failures

    @property
    def failures(self) -> int:
        """The number of failures."""
        return len(self._failures)

    @property
    def failure_bytes(self) -> int:
        """The size of the failures."""
        return self.bytes - self._success_bytes

    def add(self, run: T, size: int, failed: bool, oldest: bool = False) -> None:
        """Add a run as the newest one, or as the oldest."""
        self.discard(run)
        runs = self._failures if failed else self._successes
        runs[run] = next(self._places) * (-1 if oldest else 1), size
        runs.move_to_end(run, last=not oldest)
        self.bytes += size
        self._success_bytes += 0 if failed else size

    def discard(self, run: T) -> None:
        """Remove a run, if it is there."""
        success_size = self._successes.pop(run, (0, 0))[1]
        self._success_bytes -= success_size
        self.bytes -= success_size + self._failures.pop(run, (0, 0))[1]

    def resize(self, success: T, change: int) -> None:
        """Change the size of a success. It keeps its place."""
        place, size = self._successes[success]
        self._successes[success] = place, size + change
        self.bytes += change
        self._success_bytes += change

    def oldest(self, failed: bool) -> T | None:
        """Return the oldest failure, or the oldest success."""
        return next(iter(self._failures if failed else self._successes), None)

    def next_to_drop(self, by_size: bool) -> T:
        """Return the run to drop next.

        `by_size` means that the runs take too much memory. Otherwise there are too many of them.
        """
        if not (self._successes and self._failures):
            return next(iter(self._successes or self._failures))
        success, (place, size) = next(iter(self._successes.items()))
        failure, (failure_place, _) = next(iter(self._failures.items()))
        if by_size:
            share = (self._success_bytes - size) / (self.bytes - size)
        else:
            share = (len(self._successes) - 1) / (len(self) - 1)
        return failure if share < SUCCESS_SHARE and failure_place < place else success
