"""Fast checks of large values, which let the encoder skip its slower item-by-item walk.

The checks work on columns, such as one field of all records in a list. A column is examined in C, whereas a walk runs
Python for each part. In case of doubt a check returns False, and leaves the decision to that walk. All checks expect a
value that has been written as JSON. It can contain itself only below a model, whose JSON may omit the way back.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, repeat
from math import isfinite
from operator import attrgetter, is_
from typing import Any

from dida.functions.annotations import fields_of, is_model, is_pydantic_dataclass
from dida.functions.leaves import JSON_LEAVES, is_leaf

Column = list[Any]
MIN_COLUMN_LENGTH = 64
"""Shorter columns of one level are joined, since each column costs some Python calls. A tree has many of them."""
MAX_SCANS = 4
"""The most classes in a column that get a scan each. More are sorted out in one slower pass."""
_WRITTEN_AS_BASE = (Collection, Enum)
"""Base classes that may make a dataclass encode as a collection or an enum, instead of by its fields."""


def is_written_as_is(value: Any) -> bool:
    """Return True if a value's JSON needs no sorting or further checks.

    That is so if the value contains no set, secret, NaN or infinity, and no instance of a class that could hide one.
    """
    level = [[value]]
    seen: set[int] = set()  # it stays empty until the first model
    try:
        while level:
            below: list[Column] = []
            for kind, parts in _groups(level):
                if kind is float and not all(map(isfinite, parts)):
                    return False
                if _is_transparent(kind):
                    if (seen or is_model(kind)) and not _are_new(kind, parts, seen):
                        return False
                    below += _inner_columns(kind, parts)
                elif not is_leaf(kind) or hasattr(kind, "get_secret_value"):
                    return False
            level = _joined(below)
    except AttributeError:  # a record lacks a field
        return False
    return True


def _are_new(kind: type, parts: Column, seen: set[int]) -> bool:
    """Add the ids of containers or records to `seen`. Return False if one is met again, as it is in a cycle."""
    if kind in (list, tuple, dict):
        parts = list(filter(None, parts))  # an empty one leads nowhere, and all empty tuples are one object
    expected = len(seen) + len(parts)
    seen.update(map(id, parts))
    return len(seen) == expected


def are_flat_models(items: Column) -> bool:
    """Return True for models of one class that hold only leaves, and built-in containers of leaves."""
    kind: Any = type(items[0])
    if not (is_model(kind) and _is_transparent(kind)) or len(set(map(type, items))) > 1:
        return False
    try:
        for inner, parts in _groups(_inner_columns(kind, items)):
            if inner in (list, tuple, dict):
                if not all(map(is_leaf, set(map(type, _inner_columns(inner, parts)[0])))):
                    return False
            elif not is_leaf(inner):
                return False
    except AttributeError:  # a model lacks a field
        return False
    return True


def are_mixed(keys: Iterable[Any]) -> bool:
    """Return True if keys are of several classes, or of an enum whose values are."""
    kinds = set(map(type, keys))
    return len(kinds) > 1 or any(map(_is_mixed_enum, kinds))


@lru_cache(maxsize=1024)
def _is_mixed_enum(kind: type) -> bool:
    return issubclass(kind, Enum) and are_mixed(member.value for member in kind)


def has_keys_of_one_type(value: Any) -> bool:
    """Return True if no mapping anywhere in a value has mixed keys."""
    level = [[value]]
    try:
        while level:
            below: list[Column] = []
            for kind, parts in _groups(level):
                if kind is dict and are_mixed(chain.from_iterable(parts)):
                    return False
                if _is_transparent(kind):
                    below += _inner_columns(kind, parts)
                elif not is_leaf(kind):
                    return False
            level = _joined(below)
    except AttributeError:  # a record lacks a field
        return False
    return True


def are_identical(sent: Any, received: Any, is_same_leaf: Callable[[Any, Any], bool]) -> bool:
    """Return True if all parts of two values have the same classes and are equal.

    `is_same_leaf` compares the leaves that are not of JSON's own types.
    """
    ours, theirs = [[sent]], [[received]]
    try:
        while ours:
            if any(list(map(type, mine)) != list(map(type, other)) for mine, other in zip(ours, theirs, strict=True)):
                return False
            our_parts: list[Column] = []
            their_parts: list[Column] = []
            for (kind, mine), (_, other) in zip(_groups(ours), _groups(theirs), strict=True):
                if _is_transparent(kind):
                    is_same = _outline(kind, mine) == _outline(kind, other)
                    our_parts += _inner_columns(kind, mine)
                    their_parts += _inner_columns(kind, other)
                elif kind in JSON_LEAVES:
                    is_same = mine == other
                else:
                    is_same = is_leaf(kind) and all(map(is_same_leaf, mine, other))
                if not is_same:
                    return False
            ours, theirs = _joined(our_parts), _joined(their_parts)
    except AttributeError:  # a record lacks a field
        return False
    return True


def _joined(columns: list[Column]) -> list[Column]:
    """Return the same values, with the short columns joined into one."""
    long = [each for each in columns if len(each) >= MIN_COLUMN_LENGTH]
    short = list(chain.from_iterable(each for each in columns if len(each) < MIN_COLUMN_LENGTH))
    return [*long, short] if short else long


def _groups(columns: list[Column]) -> Iterator[tuple[type, Column]]:
    """Group each column's values by class, and yield each class with its values, in order of first appearance."""
    for column in columns:
        kinds = dict.fromkeys(map(type, column))
        if len(kinds) == 1:
            yield type(column[0]), column
        elif len(kinds) <= MAX_SCANS:
            yield from ((kind, list(compress(column, map(is_, map(type, column), repeat(kind))))) for kind in kinds)
        else:
            groups: dict[type, Column] = {kind: [] for kind in kinds}
            for value in column:
                groups[type(value)].append(value)
            yield from groups.items()


@lru_cache(maxsize=1024)
def _is_transparent(kind: Any) -> bool:
    """Return True for a built-in container, or an ordinary dataclass or model whose JSON has exactly its fields."""
    if kind in (list, tuple, dict):
        return True
    if is_model(kind):
        has_own_form = (
            kind.__pydantic_decorators__.model_serializers
            or kind.model_dump is not sys.modules["pydantic"].BaseModel.model_dump
            or issubclass(kind, _WRITTEN_AS_BASE)
        )
        return not (has_own_form or any(field.local for field in fields_of(kind) or ()))
    if not hasattr(kind, "__dataclass_fields__") or is_pydantic_dataclass(kind) or issubclass(kind, _WRITTEN_AS_BASE):
        return False
    fields = fields_of(kind) or ()
    has_pseudo_fields = len(fields) != len(kind.__dataclass_fields__)  # such as an InitVar
    return not (has_pseudo_fields or any(field.local for field in fields))


def _inner_columns(kind: type, parts: Column) -> list[Column]:
    if kind is dict:
        return [list(chain.from_iterable(map(dict.values, parts)))]
    if kind in (list, tuple):
        return [list(chain.from_iterable(parts))]
    names = [field.name for field in fields_of(kind) or ()]
    if is_model(kind):
        names.append("__pydantic_extra__")
    return [list(map(attrgetter(name), parts)) for name in names]


def _outline(kind: type, parts: Column) -> list[Any]:
    """Return the structure of containers without their values: the keys of dicts, or the lengths of sequences."""
    if kind is dict:
        return list(map(list, parts))
    return list(map(len, parts)) if kind in (list, tuple) else []
