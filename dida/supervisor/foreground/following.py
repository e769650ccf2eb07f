"""Formats the workers' task activity as text, for `dida up` and `dida logs --follow`."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from dida.console.floods import Floods
from dida.console.work_log import event_as_text, notice_as_text
from dida.process.clock import monotonic, time_of_day
from dida.supervisor.foreground.follower import Follower


def work_as_text(follower: Follower) -> Iterator[str]:
    """Yield the workers' events as whole lines of text, summarizing bursts, until the follower is stopped."""
    floods = Floods()
    is_narrow = sys.stdout.isatty()
    while batch := follower.take(None if floods.due is None else max(0.0, floods.due - monotonic())):
        now = monotonic()
        if batch.warning:
            yield notice_as_text(time_of_day(), "warn", batch.warning, is_narrow)
        if events := [shown for event in batch.events if (shown := floods.admit(event, now))]:
            yield "".join(event_as_text(event, is_narrow) for event in events)
        if floods.due is not None and now >= floods.due:
            yield from _summaries(floods, is_narrow)
    yield from _summaries(floods, is_narrow)


def _summaries(floods: Floods, is_narrow: bool) -> list[str]:
    return [notice_as_text(time_of_day(), "info", line, is_narrow) for line in floods.summarize(monotonic())]
