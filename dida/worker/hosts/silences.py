"""Notices that the runners of one version keep being replaced because they do not answer."""

from __future__ import annotations

from collections import deque

REPLACEMENTS_TO_REPORT = 3
REPORT_WINDOW_SECONDS = 600.0
"""The seconds for which the replacement of an unresponsive runner counts towards `REPLACEMENTS_TO_REPORT`."""
GREEN_THREADS_ADVICE = (
    "gevent or eventlet has patched threading, which blocks a runner:"
    " call monkey.patch_all(thread=False) or eventlet.monkey_patch(thread=False)"
)


class Silences:
    """Records recent replacements of unresponsive runners, for the worker's status.

    Otherwise each replacement would hide the problem, since a new runner responds until it gets a task.
    """

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=REPLACEMENTS_TO_REPORT)
        self._has_green_threads = False

    def note(self, has_green_threads: bool, now: float) -> None:
        """Record that a runner is being replaced because it does not answer."""
        self._times.append(now)
        self._has_green_threads = has_green_threads

    def problems(self, now: float) -> list[str]:
        """Return a warning if runners keep becoming unresponsive. The warning makes the worker's status `degraded`.

        If gevent or eventlet has patched threading, a single replacement is reported, because every runner will hang.
        """
        recent = sum(now < time + REPORT_WINDOW_SECONDS for time in self._times)
        if recent and self._has_green_threads:
            return [f"its runners stop answering, because {GREEN_THREADS_ADVICE}"]
        if recent < REPLACEMENTS_TO_REPORT:
            return []
        remedy = 'see its log, and give a task that holds the GIL or blocks the reactor isolation="pool"'
        return [
            "its runners stop answering again and again, "
            f"{REPLACEMENTS_TO_REPORT} or more in {REPORT_WINDOW_SECONDS / 60:g} min: {remedy}"
        ]
