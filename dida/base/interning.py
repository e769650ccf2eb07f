"""Interns values that recur in many messages, such as names, since decoding creates a new object each time.

This is not `sys.intern`, because Python 3.12 never frees interned strings.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import lru_cache
from typing import TypeVar, cast

T = TypeVar("T", bound=Hashable)

MAX_INTERNED = 1024


def _same(value: T) -> T:
    return value


interned = cast("Callable[[T], T]", lru_cache(MAX_INTERNED)(_same))
"""Returns a recently seen object equal to the argument, or else the argument. For strings and tuples of them."""
