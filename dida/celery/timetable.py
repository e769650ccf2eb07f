"""Translates the entries of `beat_schedule` into DIDA's schedules, and rejects any that has no exact equivalent."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from datetime import UTC
from itertools import groupby
from typing import Any, NamedTuple
from zlib import crc32

from celery.beat import PersistentScheduler, ScheduleEntry, Scheduler
from celery.schedules import crontab, schedule

from dida.errors import BadRequest, UserError, plain
from dida.protocols.wire import calendar
from dida.protocols.wire.durable import ChangeSchedule
from dida.protocols.wire.periodic import input_for
from dida.protocols.wire.settings import build

KEEP_BEAT = "or remove beat = true from [app] and keep running celery beat"
MAX_ENTRIES = 200
"""The maximum number of periodic tasks.

A worker reports all their schedules in one message, together with its operator names.
"""
MAX_NAME = 100


class Entry(NamedTuple):
    """An entry of `beat_schedule`."""

    original: Any
    """Celery's `ScheduleEntry`."""
    label: str
    """The entry's name in error messages. Celery's name for an unnamed entry has its arguments, which may be secret."""
    schedule: str
    """The name of the entry's DIDA schedule."""
    position: str = ""
    """For an unnamed entry, its position among the unnamed entries that send the same task.

    The position identifies the entry even if its times change (see `input_for`).
    """


def scheduler_class(app: Any) -> Any:
    """Return the class that `celery beat` would use. Raises UserError unless it is one of Celery's own."""
    kind = app.conf.beat_scheduler
    for each in (PersistentScheduler, Scheduler):
        if kind is each or str(kind).replace(":", ".") == f"celery.beat.{each.__name__}":
            return each
    raise UserError(f"the beat_scheduler {kind} may have entries of its own: remove that setting, {KEEP_BEAT}")


def entries_of(app: Any, application: str) -> list[Entry]:
    """Return the entries that `celery beat` would have. Raises UserError."""
    scheduler = Scheduler(app, lazy=True)
    settings = app.conf.beat_schedule or {}
    scheduler.install_default_entries(settings)
    entries = dict(scheduler.schedule)
    for key, fields in settings.items():
        try:
            entries[key] = ScheduleEntry(**dict(fields, name=key, app=app))
        except (AttributeError, TypeError, ValueError) as problem:
            raise UserError(f"the entry {key!r} of beat_schedule is invalid: {problem}") from None
    if len(entries) > MAX_ENTRIES:
        raise UserError(f"beat_schedule has more than {MAX_ENTRIES} entries: remove some, {KEEP_BEAT}")
    return _named(entries.values(), application)


def _named(entries: Collection[Any], application: str) -> list[Entry]:
    """Give each entry a label and a schedule name.

    An unnamed entry is identified by its task and times, since its arguments may look different in each process.
    """
    unnamed = Counter(entry.task for entry in entries if _is_unnamed(entry))
    by_task: Counter[str] = Counter()
    by_times: Counter[str] = Counter()
    found = []
    for entry in entries:
        if not _is_unnamed(entry):
            exact = f"{application}:{entry.name}"
            found.append(Entry(entry, entry.name, _schedule_name(exact, exact)))
            continue
        stem = f"{entry.task}(...) {entry.schedule!r}"
        by_times[stem] += 1
        by_task[entry.task] += 1
        label = f"{stem} #{by_times[stem]}"
        task = f"{application}:{entry.task}"
        position = f"{task} #{by_task[entry.task]} of {unnamed[entry.task]}"
        found.append(Entry(entry, label, _schedule_name(task, f"{application}:{label}"), position))
    return found


def _is_unnamed(entry: Any) -> bool:
    return str(entry.name).startswith(f"{entry.task}(")


def _schedule_name(readable: str, exact: str) -> str:
    """Turn `readable` into a valid schedule name.

    `exact` is the text that identifies the entry. Its checksum is appended if the name differs from `exact` or is too
    long.
    """
    name = re.sub(r"[^\w.:-]+", "-", readable)
    if name == exact and len(name) <= MAX_NAME:
        return name
    return f"{name[: MAX_NAME - 9].rstrip('-')}-{crc32(exact.encode(errors='replace')):08x}"


def schedule_for(entry: Entry, operator: str) -> ChangeSchedule:
    """Return the schedule that runs the operator at an entry's times. Raises UserError."""
    try:
        if not entry.original.task or not isinstance(entry.original.task, str):
            raise BadRequest("it does not name a task")
        times = _times(entry.original.schedule)
        input = input_for(entry.schedule, entry.position)
        spec = build(
            ChangeSchedule,
            action="set",
            name=entry.schedule,
            input=input,
            operators=[operator],
            overlap="allow",
            **times,
        )
        calendar.following(spec, 0.0)
    except BadRequest as problem:
        raise UserError(
            f"the entry {entry.label!r} of beat_schedule cannot become a schedule ({plain(problem)}):"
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
    """Format a set of numbers as a compact cron field, such as `*/5` or `1-3,7`."""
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
