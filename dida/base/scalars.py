"""Converts subclasses of `str`, `int` and `float`, such as Django's `SafeString`, to their base type for encoding."""

from __future__ import annotations

from enum import Enum
from typing import Any


def scalar_base(kind: Any) -> type | None:
    """Return `str`, `int` or `float` for a subclass of one of them. Return None for `bool`, enums and other types."""
    if not isinstance(kind, type) or kind in (str, int, float, bool) or issubclass(kind, Enum):
        return None
    return next((base for base in (str, int, float) if issubclass(kind, base)), None)


def as_base_type(value: Any) -> Any:
    """Convert an instance of a subclass of `str`, `int` or `float` to that type, ignoring overrides like `__str__`.

    Other values, including booleans and enums, are returned unchanged.
    """
    base = scalar_base(type(value))
    if base is str:
        return str.__str__(value)
    if base is int:
        return int.__int__(value)
    if base is float:
        return float.__float__(value)
    return value
