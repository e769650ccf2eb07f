"""Notices that the runners of one version keep being replaced because they do not answer."""

from __future__ import annotations

from collections import deque

REPEATED = 3
WINDOW = 600.0
"""The period, in seconds, within which `REPEATED` runner replacements are reported as a problem."""
GEVENT = "gevent has patched threading, which blocks a runner: call monkey.patch_all(thread=False)"


class Silences:
    """Records recent replacements of unresponsive runners, for the worker's status.

    Otherwise each replacement would hide the problem, since a new runner responds until it gets a task.
    """

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=REPEATED)
        self._blames_gevent = False

    def note(self, has_green_threads: bool, now: float) -> None:
        """Record that a runner is being replaced because it does not answer."""
        self._times.append(now)
        self._blames_gevent = has_green_threads

    def problems(self, now: float) -> list[str]:
        """Return a warning, which makes the status `degraded`, if runners keep becoming unresponsive.

        With gevent, once is enough, as every runner will hang.
        """
        recent = sum(now < time + WINDOW for time in self._times)
        if recent and self._blames_gevent:
            return [f"its runners stop answering, because {GEVENT}"]
        if recent < REPEATED:
            return []
        remedy = 'see its log, and give a task that holds the GIL or blocks the reactor isolation="pool"'
        return [f"its runners stop answering again and again, {REPEATED} or more in {WINDOW / 60:g} min: {remedy}"]
