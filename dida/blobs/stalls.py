"""Tracks this process's blocking calls on the blob directory and the run history, and reports stores that hang.

A call on a hung mount cannot be interrupted, and it succeeds after the repair. So nothing is probed, failed or
restarted here. Only single calls are timed, never a whole transfer.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from math import inf
from threading import get_ident
from time import monotonic

STALL_SECONDS = 20.0
"""How long a call may make no progress before it counts as stalled. It gets extra time for the bytes it moves."""
MIN_DISK_BYTES_PER_SECOND = 2**20
"""The lowest transfer rate that is expected of a call, in bytes per second."""
LINGER_SECONDS = 30.0
"""How long a store is still reported as stalled after the child process that noticed it has exited.

A timeout may kill the stuck child, and the next child needs time to notice the same stall.
"""
STALL_CHECK_INTERVAL = 1.0


class Stalls:
    """Tracks the blocking calls of all threads in this process, and the stalls that its child processes report."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget everything, as a forked child must."""
        self._calls: dict[int, tuple[str, float]] = {}
        """For each thread that is in a call: the store, and the time from which the call counts as stalled."""
        self._of_children: dict[int, tuple[list[str], float]] = {}
        """For each child process: the stores that it has reported as stalled, and when that report expires."""

    @contextmanager
    def call(self, store: str, size: int = 0) -> Iterator[None]:
        """Track a blocking call that transfers `size` bytes. `store` is a description such as "the history /data"."""
        thread = get_ident()
        outer = self._calls.get(thread)
        self._calls[thread] = store, monotonic() + STALL_SECONDS + size / MIN_DISK_BYTES_PER_SECOND
        try:
            yield
        finally:
            self._calls.pop(thread, None)
            if outer is not None:
                self._calls[thread] = outer[0], monotonic() + STALL_SECONDS

    def on_progress(self, size: int = 0) -> None:
        """Restart the stall timer of this thread's call, allowing for the `size` bytes that it transfers next."""
        if (call := self._calls.get(thread := get_ident())) is not None:
            self._calls[thread] = call[0], monotonic() + STALL_SECONDS + size / MIN_DISK_BYTES_PER_SECOND

    def stalled(self) -> list[str]:
        """Return the stores on which a call is stuck, here or in a child."""
        now = monotonic()
        self._of_children = {child: each for child, each in self._of_children.items() if now < each[1]}
        stores = {store for store, due in list(self._calls.values()) if now >= due}
        return sorted(stores.union(*(each for each, _ in self._of_children.values())))

    def problems(self) -> list[str]:
        """Return a message about each stalled store, for the node's status."""
        return [
            f"{store} has not answered for over {STALL_SECONDS:g} s: check its disk or mount"
            for store in self.stalled()
        ]

    # --- between processes ----------------------------------------------------------------------

    def on_report(self, child: int, stores: Iterable[str]) -> None:
        """Record the stalled stores that a child process has reported. `child` is any number that identifies it."""
        self._of_children[child] = list(stores), inf

    def on_child_ended(self, child: int) -> None:
        if child in self._of_children:
            self._of_children[child] = self._of_children[child][0], monotonic() + LINGER_SECONDS


stalls = Stalls()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=stalls.clear)
