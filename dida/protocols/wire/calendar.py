"""Computes when schedules are due, as Unix times. cronsim follows Debian's cron across daylight-saving changes."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from itertools import islice, pairwise, takewhile
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from dida.errors import BadRequest
from dida.protocols.wire.durable import ChangeSchedule

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_CALENDAR_CYCLE = 40
"""The most years until a date falls on the same day of the week again."""
_CRON_FIELDS = "the fields are minute 0-59, hour 0-23, day of month 1-31, month 1-12 and day of week 0-7"
NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
MAX_COUNTED_TIMES = 200
"""The most missed times of a cron schedule that are counted one by one, since a leader must not stall."""
CELERY = "celery "
"""The prefix that marks a cron expression as having Celery's semantics."""
_INTERVALS = {1: "every second", 60: "every minute", 3600: "hourly", 86_400: "daily", 7 * 86_400: "weekly"}


def expanded(cron: str) -> str:
    """Return the five cron fields for a nickname such as `@daily`. Any other expression is returned unchanged."""
    return NICKNAMES.get(cron.strip().lower(), cron)


def zone(name: str) -> tzinfo:
    """Return a time zone. Raises BadRequest."""
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise BadRequest(f"unknown time zone {name!r}: use an IANA name, such as Europe/Lisbon") from None


def shown(time: float, timezone: str = "UTC", precision: str = "seconds") -> str:
    """Return a time in ISO 8601."""
    return (_EPOCH + timedelta(seconds=time)).astimezone(zone(timezone)).isoformat(timespec=precision)


def parsed(text: str, timezone: str) -> float:
    """Convert an ISO date or time, in `timezone` unless it has its own, to a Unix time. Raises ValueError."""
    moment = datetime.fromisoformat(text)
    return moment.replace(tzinfo=moment.tzinfo or zone(timezone)).timestamp()


def following(spec: ChangeSchedule, time: float) -> float:
    """Return the first time after `time` at which a schedule is due. An interval counts from `time`.

    Raises BadRequest.
    """
    if spec.every:
        return round(time + spec.every, 3)
    return _following_by_cron(spec.cron, spec.timezone, time)


@lru_cache(maxsize=4096)  # many schedules share an expression, and are due together
def _following_by_cron(cron: str, timezone: str, time: float) -> float:
    try:
        start = (_EPOCH + timedelta(seconds=time)).astimezone(zone(timezone))
        is_celery = cron.startswith(CELERY)
        times = _as_in_celery(cron, start) if is_celery else CronSim(expanded(cron), start)
        return next(each.timestamp() for each in times if each.timestamp() > time)  # an hour may come twice
    except (CronSimError, StopIteration, ValueError) as problem:
        why = str(problem).lower() or "it never matches"
        hint = _CRON_FIELDS if len(cron.removeprefix(CELERY).split()) == 5 else "write five fields, as in '0 3 * * *'"
        if cron.lstrip().startswith("@"):
            why, hint = "unsupported nickname", f"use {', '.join(NICKNAMES)}, or five fields"
        raise BadRequest(f"invalid cron expression {cron!r} ({why}): {hint}") from None


def times_after(spec: ChangeSchedule, time: float) -> Iterator[float]:
    """Yield the times after `time` at which a schedule is due, without end. Raises BadRequest."""
    while True:
        time = following(spec, time)
        yield time


def count_times(spec: ChangeSchedule, first: float, end: float) -> int:
    """Return how many times a schedule has from `first`, which is one of them, until before `end`.

    Beyond `MAX_COUNTED_TIMES` cron times, the rest are estimated from their average interval.
    """
    if end <= first:
        return 0
    if spec.every:
        return round((end - first) / spec.every)
    later = list(islice(takewhile(lambda time: time < end, times_after(spec, first)), MAX_COUNTED_TIMES))
    if len(later) < MAX_COUNTED_TIMES:
        return 1 + len(later)
    return max(1 + len(later), round((end - first) * len(later) / (later[-1] - first)))


def _as_in_celery(cron: str, start: datetime) -> Iterator[datetime]:
    """Yield the times of a Celery crontab after `start`. It differs from cron in two ways.

    The day of the month and the day of the week must both match. And only the wall clock counts: an hour that occurs
    twice is used once, and a time in a skipped hour has the UTC offset from before the change.
    """
    minute, hour, day, month, weekday = cron.removeprefix(CELERY).split()
    weekdays = CronSim(f"0 0 * * {weekday}", start)
    wall = start.replace(tzinfo=None)
    while wall.year <= start.year + _CALENDAR_CYCLE:
        wall = next(CronSim(f"{minute} {hour} {day} {month} *", wall))
        if weekdays.match_dow(wall.date()):
            yield wall.replace(tzinfo=start.tzinfo, fold=0)
        else:
            wall = wall.replace(hour=23, minute=59)


def warning(spec: ChangeSchedule) -> str:
    """Return a warning if a valid schedule has six cron fields, which is often a mistake, or else an empty string."""
    if len(spec.cron.split()) != 6 or spec.cron.startswith(CELERY):
        return ""
    times = [each.timestamp() for each in islice(CronSim(spec.cron, _EPOCH), 100)]
    gaps = {round(later - earlier) for earlier, later in pairwise(times)}
    effect = ""
    if len(gaps) == 1:
        effect = f" and it runs {_INTERVALS.get(gap := gaps.pop(), f'every {gap} seconds')}"
    return (
        f"schedule {spec.name}: {spec.cron!r} has six fields, so the first field is seconds{effect}:"
        " write five fields to begin with the minute"
    )


def latest(spec: ChangeSchedule, due: float, now: float) -> float:
    """Return the last time, up to `now`, at which a schedule was due. `due` is a known earlier such time."""
    if spec.every:
        return round(due + (now - due) // spec.every * spec.every, 3)
    span = 1.0
    while now - span > due and following(spec, now - span) > now:  # look back only as far as necessary
        span *= 2
    time = max(due, now - span)
    while (later := following(spec, time)) <= now:
        time = later
    return time
