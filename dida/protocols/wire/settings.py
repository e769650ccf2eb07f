"""Parses settings as users write them in Python, flags, TOML or JSON (`delay="10m"`, `rate="5/s"`) into requests."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import Any, TypeVar

import msgspec

from dida.base import decoding
from dida.base.scalars import as_base_type
from dida.errors import BadRequest, shown

R = TypeVar("R", bound=msgspec.Struct)
Duration = float | timedelta | str
"""Seconds, or a text such as `90s` or `1h30m`."""

MAX_RATE = 1_000_000
"""The highest rate, in starts per second."""
_UNITS = {
    name: seconds
    for names, seconds in (
        ("ms", 0.001),
        ("s sec secs second seconds", 1),
        ("m min mins minute minutes", 60),
        ("h hr hour hours", 3600),
        ("d day days", 86_400),
        ("w week weeks", 7 * 86_400),
    )
    for name in names.split()
}
MAX_DELAY = 10 * 366 * 86_400
_NUMBER = r"(\d{1,12}(?:\.\d{1,20})?|\.\d{1,20})"
_PART = rf"{_NUMBER} ?({'|'.join(_UNITS)})(?![a-z]) ?"


def parse_duration(text: str, name: str) -> float:
    """Return the seconds in `90`, `10m` or `1h30m`. Raises BadRequest, which names the setting."""
    if re.fullmatch(_NUMBER, text := text.strip()):
        return float(text)
    if not re.fullmatch(f"(?:{_PART}){{1,6}}", text):
        raise BadRequest(f"invalid {name} {shown(text)}: write a number and s, m, h or d, as in 10m")
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(_PART, text))


def as_seconds(duration: Duration, name: str) -> float:
    """Convert a timedelta or a text to seconds, and leave any other value for the caller. Raises BadRequest."""
    if isinstance(duration, str):
        return parse_duration(duration, name)
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def seconds_until(start: datetime, now: float) -> float:
    """Return the delay of a run that is to start at that time, or 0 if that has passed. Raises BadRequest."""
    if start.utcoffset() is None:
        raise BadRequest(f"invalid delay {start}: give the datetime a time zone, as datetime.now(UTC) does")
    return max(0.0, start.timestamp() - now)


def seconds_of(duration: Duration, name: str) -> float:
    """Return a duration in seconds. Raises BadRequest."""
    seconds = as_seconds(duration, name)
    if not (isinstance(seconds, int | float) and seconds >= 0):
        raise BadRequest(f"invalid {name} {shown(str(duration))}: give seconds, a timedelta or a text such as 10m")
    return seconds


def parse_rate(text: str, name: str) -> float:
    """Return the starts per second in `5`, `100/m` or `3/10s`. Raises BadRequest."""
    match = re.fullmatch(rf"{_NUMBER}(?: ?/ ?{_NUMBER}? ?({'|'.join(_UNITS)}))?", text.strip())
    if match is None or not float(match[2] or 1):
        raise BadRequest(f"invalid {name} {shown(text)}: write a number per s, m, h or d, as in 5/s or 100/m")
    return float(match[1]) / (float(match[2] or 1) * _UNITS[match[3] or "s"])


_PARSERS = {"rate": parse_rate, "per_key_rate": parse_rate, "every": parse_duration}


def _with_base_types(value: Any) -> Any:
    if isinstance(value, dict):
        return {as_base_type(key): as_base_type(each) for key, each in value.items()}
    return as_base_type(value)


def build(kind: type[R], **settings: Any) -> R:
    """Return a validated request; a setting that is None keeps its default. Raises BadRequest."""
    given = {name: _with_base_types(value) for name, value in settings.items() if value is not None}
    for name, value in given.items():
        if isinstance(value, timedelta) and _PARSERS.get(name) is not parse_rate:
            given[name] = value.total_seconds()
        elif isinstance(value, str) and (name in _PARSERS or name in getattr(kind, "duration_fields", ())):
            given[name] = _PARSERS.get(name, parse_duration)(value, name)
    try:
        return decoding.convert(given, kind)
    except UnicodeError:
        raise BadRequest("a setting is not valid UTF-8") from None
    except msgspec.ValidationError as problem:
        text = str(problem).replace("`", "").replace(" | null", "").replace(" - at key in ", " as a key - at ")
        why, _, path = text.rpartition(" - at $.")
        if (name := path.partition("[")[0]) not in given:
            raise BadRequest(str(problem)) from None
        fields = {field.name: field.type for field in msgspec.inspect.type_info(kind).fields}  # type: ignore[attr-defined]
        kinds = getattr(fields[name], "types", [fields[name]])  # it may be optional
        if choices := [value for each in kinds for value in getattr(each, "values", ()) if value]:
            why = f"choose from {', '.join(choices)}"
        elif why.endswith(f"<= {float(MAX_DELAY)}"):
            why = f"give at most {MAX_DELAY // 86_400:,} days"
        elif "regex" in why:
            why = "use up to 100 letters, digits and _.:-"
        raise BadRequest(f"invalid {name} {shown(str(settings[name]))}: {why[0].lower()}{why[1:]}") from None
