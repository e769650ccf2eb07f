"""Waits for slow processes, and tells the user what a command is waiting for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from subprocess import Popen
from threading import Event, Thread
from typing import Any

from dida.process.clock import monotonic, sleep
from dida.process.progress_deadline import ProgressDeadline, activity
from dida.protocols.wire.app import App
from dida.supervisor.reporter import Reporter

INTERVAL = 15.0
"""The usual seconds between two progress messages."""
FIRST_PROGRESS_SECONDS = 2.0
"""Seconds before the first progress message in a project that sets `import-timeout`, and so expects a slow import."""


@contextmanager
def showing_progress(app: App | None, awaited: Callable[[], str], reporter: Reporter) -> Iterator[None]:
    """Print a progress message now and then while the block runs, if there is an `app`.

    `awaited` returns a description of what is being waited for, or an empty string.
    """
    began = monotonic()
    ended = Event()
    timeout = app.import_timeout if app else None
    limit = f"; import-timeout is {timeout:g} s" if timeout else ""

    def show() -> None:
        pause = FIRST_PROGRESS_SECONDS if timeout else INTERVAL
        while not ended.wait(pause):
            pause = min(2 * pause, INTERVAL)
            what = awaited()
            if what:
                reporter.warn(f"waiting  for {what} ({monotonic() - began:.0f} s so far{limit})", prefix="")

    thread = Thread(target=show, daemon=True)
    if app is not None:
        thread.start()
    try:
        yield
    finally:
        ended.set()
        if app is not None:
            thread.join(1)


def await_end(process: Popen[Any], seconds: float) -> bool:
    """Wait for a child process to exit, beyond `seconds` if it makes progress. Return False if it still runs."""
    deadline = ProgressDeadline(lambda: activity(process.pid), seconds, monotonic())
    while process.poll() is None:
        if deadline.passed(monotonic()):
            return False
        sleep(0.02)
    return True


class WaitingNotice:
    """Prints the reason for a wait whenever it changes, and repeats it now and then."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._reason = ""
        self._shown_at = 0.0

    def show(self, reason: str) -> None:
        """Print the reason if it has changed, or was last printed at least `INTERVAL` seconds ago."""
        if reason != self._reason or monotonic() >= self._shown_at + INTERVAL:
            self._reporter.say(f"waiting  {reason}")
            self._reason = reason
            self._shown_at = monotonic()
