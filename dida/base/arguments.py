"""Formats a run's arguments as they would be written in a call, such as `(7, force=True)`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

MAX_ARGUMENTS_LENGTH = 2000
"""The maximum length of a formatted argument list, in characters."""


def shortened(text: str, limit: int) -> str:
    """Truncate a text to `limit` characters with an ellipsis, and replace characters that UTF-8 cannot encode."""
    if len(text) > limit:
        text = f"{text[: limit - 1]}…"
    return text.encode(errors="replace").decode()


def join_arguments(parts: Iterable[str]) -> str:
    """Join the non-empty parts with commas, in parentheses, and truncate the result to `MAX_ARGUMENTS_LENGTH`."""
    return shortened(f"({', '.join(filter(None, parts))})", MAX_ARGUMENTS_LENGTH)


def format_arguments(args: Iterable[object], kwargs: Mapping[str, object]) -> str:
    """Format positional and keyword arguments."""
    return join_arguments([*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())])


def arguments_in(input: str, form: str) -> str:
    """Format a run's encoded input as call arguments. `form` names the encoding (`dida.functions.signature`).

    The result is empty if there is no form, or if the input is too long or malformed.
    """
    kind = form.partition(":")[0]
    if not kind or len(input) > MAX_ARGUMENTS_LENGTH:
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
