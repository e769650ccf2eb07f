"""Formats a run's arguments as they would be written in a call, such as `(7, force=True)`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

MAX_ARGUMENTS = 2000
"""The most characters of formatted arguments."""


def shortened(text: str, limit: int) -> str:
    """Return at most `limit` characters, without those that UTF-8 cannot encode."""
    if len(text) > limit:
        text = f"{text[: limit - 1]}…"
    return text.encode(errors="replace").decode()


def join_arguments(parts: Iterable[str]) -> str:
    """Return the parts that are not empty, in parentheses."""
    return shortened(f"({', '.join(filter(None, parts))})", MAX_ARGUMENTS)


def format_arguments(args: Iterable[object], kwargs: Mapping[str, object]) -> str:
    """Format positional and keyword arguments."""
    return join_arguments([*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())])


def arguments_in(input: str, form: str) -> str:
    """Format an input whose form (`dida.functions.signature`) is known. The result is empty for any other input."""
    kind = form.partition(":")[0]
    if not kind or len(input) > MAX_ARGUMENTS:
        return ""
    if kind == "text":
        return format_arguments([input], {})
    try:
        value = json.loads(input or "{}")
        if kind in ("named", "kwargs") and isinstance(value, dict):
            return format_arguments([], value)
        return format_arguments(value if kind == "args" and isinstance(value, list) else [value], {})
    except (ValueError, RecursionError):
        return ""
