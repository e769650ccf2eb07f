"""Compares two states of a storage node in every field, including fields that are added later.

A comparison names only its exceptions, each with a reason. A list of the fields to compare would miss those that nobody
thought of.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import attrs
from attrs import frozen
from sortedcontainers import SortedList


@frozen
class Excuse:
    """The reason why a field may differ, and the part of it that must still be equal."""

    reason: str
    essence: Callable[[Any], Any] = lambda owner: None
    """A function that takes the field's owner, and returns the value to compare instead of the field."""


Excuses = Mapping[str, Excuse]
"""The excuse for each field that has one, by `Class.field`."""


@frozen
class Fields:
    """A deep copy of a storage object's fields, keyed by `Class.field`."""

    values: dict[str, Any]


def excuse_all(reason: str, *fields: str) -> dict[str, Excuse]:
    """Return excuses that exempt all these fields from comparison, for one reason."""
    return dict.fromkeys(fields, Excuse(reason))


def copy_fields(value: Any, excuses: Excuses) -> Any:
    """Return a copy of a state for `differences`. Messages and records are immutable, so they are not copied."""
    if isinstance(value, dict):
        return {key: copy_fields(each, excuses) for key, each in value.items()}
    if isinstance(value, list | tuple | deque | SortedList):
        return [copy_fields(each, excuses) for each in value]
    if isinstance(value, set):
        return frozenset(value)
    if not type(value).__module__.startswith("dida.storage"):
        return value

    values = {}
    for name in field_names(value):
        field = f"{type(value).__name__}.{name}"
        compared = excuses[field].essence(value) if field in excuses else getattr(value, name)
        values[field] = copy_fields(compared, excuses)
    return Fields(values)


def field_names(value: Any) -> Iterable[str]:
    """Return the names of all fields of an attrs class, a Struct or a plain object."""
    if attrs.has(type(value)):
        return [each.name for each in attrs.fields(type(value))]
    return list(getattr(value, "__struct_fields__", None) or vars(value))


def differences(one: Any, other: Any) -> list[str]:
    """Return the innermost fields, as `Class.field`, in which two results of `copy_fields` differ."""
    return list(dict.fromkeys(_differences(one, other, "")))


def _differences(one: Any, other: Any, field: str) -> Iterator[str]:
    if one == other:
        return
    if isinstance(one, Fields) and isinstance(other, Fields) and one.values.keys() == other.values.keys():
        for name, value in one.values.items():
            yield from _differences(value, other.values[name], name)
    elif isinstance(one, dict) and isinstance(other, dict) and one.keys() == other.keys():
        for key, value in one.items():
            yield from _differences(value, other[key], field)
    elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        for mine, theirs in zip(one, other, strict=True):
            yield from _differences(mine, theirs, field)
    else:
        yield field
