"""The times of schedules, in seconds since 1970. cronsim follows Debian's cron across daylight-saving changes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from dida.errors import BadRequest
from dida.wire.durable import ChangeSchedule

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_CRON_FIELDS = "the fields are minute 0-59, hour 0-23, day of month 1-31, month 1-12 and day of week 0-7"


def zone(name: str) -> tzinfo:
    """Return a time zone. Raises BadRequest."""
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise BadRequest(f"unknown time zone {name!r}: use an IANA name, such as Europe/Lisbon") from None


def shown(time: float, timezone: str = "UTC") -> str:
    """Return a time in ISO 8601."""
    return (_EPOCH + timedelta(seconds=time)).astimezone(zone(timezone)).isoformat(timespec="seconds")


def following(spec: ChangeSchedule, time: float) -> float:
    """Return the first nominal time after `time`, from which an interval counts. Raises BadRequest."""
    if spec.every:
        return round(time + spec.every, 3)
    try:
        times = CronSim(spec.cron, (_EPOCH + timedelta(seconds=time)).astimezone(zone(spec.timezone)))
        return next(each.timestamp() for each in times if each.timestamp() > time)  # an hour may come twice
    except (CronSimError, StopIteration, ValueError) as problem:
        why = str(problem).lower() or "it never matches"
        hint = _CRON_FIELDS if len(spec.cron.split()) == 5 else "write five fields, as in '0 3 * * *'"
        raise BadRequest(f"invalid cron expression {spec.cron!r} ({why}): {hint}") from None


def latest(spec: ChangeSchedule, due: float, now: float) -> float:
    """Return the last nominal time up to `now`; `due` is an earlier one."""
    if spec.every:
        return round(due + (now - due) // spec.every * spec.every, 3)
    span = 1.0
    while now - span > due and following(spec, now - span) > now:  # look back only as far as necessary
        span *= 2
    time = max(due, now - span)
    while (later := following(spec, time)) <= now:
        time = later
    return time
