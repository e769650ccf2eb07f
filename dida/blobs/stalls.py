"""Notes this process's blocking calls on the blob directory and the history, and names a store that makes no progress.

A call on a hung mount cannot be interrupted, and it succeeds after the repair. So nothing is probed, failed or
restarted here. Only single calls are timed, never a whole transfer.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from threading import Event, Thread, get_ident
from time import monotonic

STALL_SECONDS = 20.0
"""How long a call may take without progress, besides the time for its bytes."""
SLOWEST = 2**20
"""The bytes per second that a call is expected to move at least."""
LINGER_SECONDS = 30.0
"""How long the report of a child process outlasts it. A timeout ends a stuck one, and the next is reported by then."""
LOOK_INTERVAL = 1.0


class Stalls:
    """The calls of all threads of one process, and what its child processes have reported."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget everything, as a forked child must."""
        self._calls: dict[int, tuple[str, float]] = {}
        """For each thread in a call, its store and when it counts as stalled."""
        self._of_children: dict[int, tuple[list[str], float]] = {}
        """For each child, its stalled stores and until when that holds."""
        self._report: Callable[[list[str]], None] | None = None

    @contextmanager
    def call(self, store: str, size: int = 0) -> Iterator[None]:
        """Note a blocking call that moves so many bytes. `store` is a description such as "the history /data"."""
        if self._report is not None:
            self._start_reporting()
        thread = get_ident()
        outer = self._calls.get(thread)
        self._calls[thread] = store, monotonic() + STALL_SECONDS + size / SLOWEST
        try:
            yield
        finally:
            self._calls.pop(thread, None)
            if outer is not None:
                self._calls[thread] = outer[0], monotonic() + STALL_SECONDS

    def on_progress(self, size: int = 0) -> None:
        """Note that this thread's call has got further, and moves so many bytes next."""
        if (call := self._calls.get(thread := get_ident())) is not None:
            self._calls[thread] = call[0], monotonic() + STALL_SECONDS + size / SLOWEST

    def stalled(self) -> list[str]:
        """Return the stores on which a call is stuck, here or in a child."""
        now = monotonic()
        self._of_children = {child: each for child, each in self._of_children.items() if now < each[1]}
        stores = {store for store, due in list(self._calls.values()) if now >= due}
        return sorted(stores.union(*(each for each, _ in self._of_children.values())))

    def problems(self) -> list[str]:
        """Return the lines for a node's status."""
        return [
            f"{store} has not answered for over {STALL_SECONDS:g} s: check its disk or mount"
            for store in self.stalled()
        ]

    # --- between processes ----------------------------------------------------------------------

    def report_to(self, report: Callable[[list[str]], None]) -> None:
        """In a child: have `report` called whenever the stalled stores change. The first call starts its thread."""
        self._report = report

    def _start_reporting(self) -> None:
        report, self._report = self._report, None
        if report is not None:
            with suppress(RuntimeError):  # there are no threads left
                Thread(target=self._keep_reporting, args=(report,), name="stalls", daemon=True).start()

    def _keep_reporting(self, report: Callable[[list[str]], None]) -> None:
        reported: list[str] = []
        pause = Event()
        while not pause.wait(LOOK_INTERVAL):
            if (stores := self.stalled()) != reported:
                report(reported := stores)

    def on_report(self, child: int, stores: Iterable[str]) -> None:
        """Take the report of a child, which any number identifies."""
        self._of_children[child] = list(stores), inf

    def on_child_ended(self, child: int) -> None:
        if child in self._of_children:
            self._of_children[child] = self._of_children[child][0], monotonic() + LINGER_SECONDS


stalls = Stalls()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=stalls.clear)
