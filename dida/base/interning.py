"""One object for values that recur in many messages, such as names. Decoding makes a new one each time.

This is not `sys.intern`, because Python 3.12 never frees what that has seen.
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
"""Returns an equal value that it has seen lately, or else this one. It is meant for strings and tuples of them."""
