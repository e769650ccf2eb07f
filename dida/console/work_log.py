"""Formats the work log, the events and output of tasks, as text or JSON.

Every line of a task's event names its run, and users' text cannot pose as another line.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

from msgspec import to_builtins

from dida.base.masking import masked
from dida.base.text import escape_controls
from dida.protocols.wire.work_events import WorkEvent

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LEVELS = {"STDOUT": "info", "STDERR": "info", "GAP": "warn", "WARNING": "warn"}
_LEVELS_OF_EVENTS = {"failed": "error", "interrupted": "warn"}


def event_as_text(event: WorkEvent, is_narrow: bool = False) -> str:
    """Return the lines for an event, each with its newline.

    With `is_narrow`, the time is shorter, and lines of output and traceback omit the operator's name.
    """
    prefix = f"{_timestamp(event.time, is_narrow)} {event.run} "
    heading = f"{prefix}{event.operator} "
    if not is_narrow:
        prefix = heading
    if event.event == "output":
        level = "" if event.level in ("STDOUT", "STDERR") else f"{event.level} "
        return _lines(f"{prefix}| {level}", masked(event.text, keywords=False))
    summary: str = event.event
    if event.seconds is not None:
        summary += f" after {event.seconds:.3f} s"
    if event.attempt is not None and event.attempt > 1:
        summary += f" (attempt {event.attempt})"
    reason, _, rest = event.text.partition("\n")
    if reason:
        summary += f": {reason}"
    details = [_lines(f"{prefix}| ", text) for text in (rest, event.traceback) if text]
    return "".join([_lines(heading, summary), *details])


def event_as_json(event: WorkEvent, node: str) -> str:
    """Return an event as one line of JSON."""
    level = _LEVELS.get(event.level, event.level.lower()) or _LEVELS_OF_EVENTS.get(event.event, "info")
    fields = to_builtins(event) | {"time": _timestamp(event.time), "level": level, "node": node}
    fields.pop("logged_traceback", None)
    if event.event == "output":
        fields["text"] = event.text  # even an empty line has it
    return _json_line(fields)


def notice_as_text(time: float, level: str, text: str, is_narrow: bool = False) -> str:
    """Return the lines for a message of the worker itself."""
    when = _timestamp(time, is_narrow)
    return _lines(f"{when} " if level == "info" else f"{when} {level}: ", text)


def notice_as_json(time: float, level: str, text: str, node: str) -> str:
    """Return one line with a JSON object for a message of the worker itself."""
    return _json_line({"time": _timestamp(time), "event": "notice", "text": text, "level": level, "node": node})


def _timestamp(time: float, is_narrow: bool = False) -> str:
    when = _EPOCH + timedelta(seconds=time)
    if is_narrow:
        return f"{when.astimezone():%H:%M:%S}"
    return when.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _lines(prefix: str, text: str) -> str:
    return "".join(f"{prefix}{line}\n" for line in escape_controls(text).splitlines() or [""])


def _json_line(fields: Mapping[str, object]) -> str:
    return json.dumps(fields) + "\n"
