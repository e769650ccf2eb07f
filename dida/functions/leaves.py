"""Identifies leaf types, whose values contain no other values, so that a traversal need not look inside them.

Most parts of a large value are leaves or lists of leaves. Apart from enums, only exact classes count: a subclass may
behave in any way.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable, Collection
from datetime import date, datetime, time, timedelta
from enum import Enum
from functools import lru_cache

from dida.functions.annotations import fields_of

JSON_LEAVES = frozenset({str, int, float, bool, type(None)})
"""The most common leaves. Looking a class up here is quicker than calling `is_leaf`."""
_LEAVES_BY_NAME = (("decimal", "Decimal"), ("uuid", "UUID"))
"""The leaf classes that are recognized by module and class name, because their modules are slow to import."""


def _is_leaf(kind: type) -> bool:
    if issubclass(kind, Enum):
        is_container = issubclass(kind, Collection) and not issubclass(kind, str)
        return not is_container and fields_of(kind) is None
    if kind in JSON_LEAVES or kind in (bytes, date, datetime, time, timedelta):
        return True
    return (kind.__module__, kind.__name__) in _LEAVES_BY_NAME


is_leaf: Callable[[type], bool] = lru_cache(maxsize=1024)(_is_leaf)
"""Return True if the values of a class are known to be neither containers nor records."""


def zone_name(moment: datetime) -> str:
    """Return the name of a time's zone if that is a `ZoneInfo`, and otherwise ""."""
    name = getattr(moment.tzinfo, "key", None)
    return name if isinstance(name, str) else ""


def is_builtin_data(value: object) -> bool:
    """Return True for a list or dict that holds only built-in types, and so neither records nor times.

    `marshal` accepts nothing else, and is many times faster than a traversal in Python.
    """
    if type(value) is not list and type(value) is not dict:
        return False
    try:
        marshal.dumps(value)
    except ValueError:
        return False
    return True
