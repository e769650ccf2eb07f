"""Progress reports and lease renewals, which run in background threads during a long copy."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Lock, Thread

from dida.blobs.store import HOLD_SECONDS
from dida.errors import DidaError, Unavailable
from dida.process.clock import monotonic

PROGRESS_INTERVAL_SECONDS = 3.0
"""Seconds between two lines of progress."""
LEASE_RENEWAL_SECONDS = 15.0
"""Seconds between two renewals of a lease."""


@contextmanager
def _repeating(action: Callable[[], object], seconds: float) -> Iterator[None]:
    ended = Event()

    def repeat() -> None:
        while not ended.wait(seconds):
            with suppress(DidaError, OSError):  # the next attempt may succeed
                action()

    thread = Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(1)


@contextmanager
def leased(renew: Callable[[], object], release: Callable[[], object]) -> Iterator[Callable[[], None]]:
    """Hold a lease during the block, and renew it in the background.

    Yields a function that raises Unavailable if the lease may have expired at any point so far.
    """
    renewed = monotonic()

    def check() -> None:
        if monotonic() > renewed + HOLD_SECONDS - LEASE_RENEWAL_SECONDS:
            raise Unavailable("the backup was suspended or cut off for minutes, so it may lack blobs: try again")

    def extend() -> None:
        nonlocal renewed
        began = monotonic()
        renew()
        check()
        renewed = began

    extend()
    try:
        with _repeating(extend, LEASE_RENEWAL_SECONDS):
            yield check
    finally:
        with suppress(DidaError):  # it runs out by itself
            release()


class Progress:
    """Reports now and then how many bytes the current stage has handled."""

    def __init__(self, show: Callable[[str], None] = lambda line: None) -> None:
        self._show = show
        self._lock = Lock()
        self._bytes = 0

    @contextmanager
    def stage(self, what: str, total: int = 0) -> Iterator[None]:
        """Report progress periodically while the block runs. `total` is the expected number of bytes, if known."""
        self._bytes = 0
        end = f"of {total / 2**20:,.1f} MiB" if total else "MiB so far"

        def show() -> None:
            self._show(f"{what}: {self._bytes / 2**20:,.1f} {end}" if self._bytes else what)

        with _repeating(show, PROGRESS_INTERVAL_SECONDS):
            yield

    def counted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks, and add their sizes to the progress. Thread-safe."""
        for chunk in chunks:
            with self._lock:
                self._bytes += len(chunk)
            yield chunk
