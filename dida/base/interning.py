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
"""A function like `sys.intern`, for strings and tuples of strings.

It returns a recently seen object that equals its argument, or else the argument itself.
"""
