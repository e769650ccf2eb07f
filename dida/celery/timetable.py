"""Translates the entries of `beat_schedule` into schedules, exactly or not at all."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from datetime import UTC
from itertools import groupby
from typing import Any
from zlib import crc32

from celery.beat import PersistentScheduler, ScheduleEntry, Scheduler
from celery.schedules import crontab, schedule

from dida.errors import BadRequest, UserError, plain
from dida.protocols.wire import calendar
from dida.protocols.wire.durable import ChangeSchedule
from dida.protocols.wire.settings import build

KEEP_BEAT = "or remove beat = true from [app] and keep running celery beat"
MAX_ENTRIES = 200
"""Their schedules share a line with the names of a worker's operators."""
MAX_NAME = 100
_SCHEDULERS = ("celery.beat.PersistentScheduler", "celery.beat.Scheduler")


def entries_of(app: Any) -> list[Any]:
    """Return the entries that `celery beat` would have. Raises UserError."""
    kind = app.conf.beat_scheduler
    if kind not in (PersistentScheduler, Scheduler) and str(kind).replace(":", ".") not in _SCHEDULERS:
        raise UserError(f"the beat_scheduler {kind} may have entries of its own: remove that setting, {KEEP_BEAT}")
    scheduler = Scheduler(app, lazy=True)
    settings = app.conf.beat_schedule or {}
    scheduler.install_default_entries(settings)
    entries = dict(scheduler.schedule)
    for key, members in settings.items():
        try:
            entries[key] = ScheduleEntry(**{**members, "name": key, "app": app})
        except (AttributeError, TypeError) as problem:
            raise UserError(f"the entry {key!r} of beat_schedule is invalid: {problem}") from None
    if len(entries) > MAX_ENTRIES:
        raise UserError(f"beat_schedule has more than {MAX_ENTRIES} entries: remove some, {KEEP_BEAT}")
    _name_unnamed(entries.values())
    return list(entries.values())


def _name_unnamed(entries: Iterable[Any]) -> None:
    """Celery names such an entry after its arguments, which may be secret, or may look different in each process."""
    seen: Counter[str] = Counter()
    for entry in entries:
        if str(entry.name).startswith(f"{entry.task}("):
            stem = f"{entry.task}(...) {entry.schedule!r}"
            seen[stem] += 1
            entry.name = f"{stem} #{seen[stem]}"


def schedule_name(application: str, entry: Any) -> str:
    """Return the name of an entry's schedule. If its key cannot be kept as it is, a checksum keeps it distinct."""
    exact = f"{application}:{entry.name}"
    is_unnamed = str(entry.name).startswith(f"{entry.task}(")
    name = re.sub(r"[^\w.:-]+", "-", f"{application}:{entry.task}" if is_unnamed else exact)
    if name == exact and len(name) <= MAX_NAME:
        return name
    return f"{name[: MAX_NAME - 9].rstrip('-')}-{crc32(exact.encode(errors='replace')):08x}"


def schedule_for(entry: Any, name: str, operator: str) -> ChangeSchedule:
    """Return the schedule that runs the operator at an entry's times, with its own name as input. Raises UserError."""
    try:
        if not entry.task or not isinstance(entry.task, str):
            raise BadRequest("it does not name a task")
        times = _times(entry.schedule)
        spec = build(
            ChangeSchedule, action="set", name=name, input=name, operators=[operator], overlap="allow", **times
        )
        calendar.following(spec, 0.0)
    except BadRequest as problem:
        raise UserError(
            f"the entry {entry.name!r} of beat_schedule cannot become a schedule ({plain(problem)}):"
            f" change it, {KEEP_BEAT}"
        ) from None
    return spec


def _times(times: Any) -> dict[str, Any]:
    if type(times) not in (crontab, schedule):  # a subclass decides for itself when it is due
        raise BadRequest(f"its times are of the class {type(times).__name__}, and not a crontab or an interval")
    if times.nowfun is not None:
        raise BadRequest("it has a clock of its own, nowfun")
    if type(times) is schedule:
        if times.relative:
            raise BadRequest("relative=True rounds its times, for which a crontab is needed")
        return {"every": times.run_every.total_seconds()}
    timezone = "UTC" if times.tz is UTC else getattr(times.tz, "key", None) or getattr(times.tz, "zone", None)
    if not timezone:
        raise BadRequest("its time zone has no name, which the setting timezone would give it")
    fields = (
        _field(times.minute, 0, 59),
        _field(times.hour, 0, 23),
        _field(times.day_of_month, 1, 31),
        _field(times.month_of_year, 1, 12),
        _field(times.day_of_week, 0, 6),
    )
    return {"cron": calendar.CELERY + " ".join(fields), "timezone": timezone}


def _field(values: Collection[int], first: int, last: int) -> str:
    """Return a short field of cron for a set of numbers."""
    ordered = sorted(values)
    if len(ordered) > 2:
        step = ordered[1] - ordered[0]
        if ordered == list(range(first, last + 1, step)):
            return "*" if step == 1 else f"*/{step}"
    spans = []
    for _, pairs in groupby(enumerate(ordered), lambda pair: pair[1] - pair[0]):
        span = [value for _, value in pairs]
        spans.append(f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]))
    return ",".join(spans) or "none"
