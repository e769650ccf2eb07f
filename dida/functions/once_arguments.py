"""Hashes the arguments of `ctx.once`, to detect a stored result that was made for different ones.

Only small, plain values count. Looking at any other value could run the user's code, consume an iterator, or take long.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from hashlib import sha256
from sys import getsizeof
from types import NoneType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from dida.errors import InvalidValue
from dida.functions.json_text import to_json

MAX_ARGUMENT_VALUES = 1000
"""An argument with more nested values than this, counting dictionary keys, is left out of the digest."""
MAX_ARGUMENT_LENGTH = 2**16
"""An argument with more characters and bytes than this is left out of the digest."""


def digest_of_arguments(function: partial[Any]) -> str:
    """Return a digest of a call's small, plain arguments."""
    digest = sha256()
    for place, value in (*enumerate(function.args), *sorted(function.keywords.items())):
        with suppress(InvalidValue, ValueError, TypeError, RuntimeError, msgspec.MsgspecError):  # it has no JSON form
            if _is_small_and_plain(value):
                data = msgspec.json.decode(to_json(value, "an argument"))
                digest.update(msgspec.json.encode([place, data], order="sorted"))
    return digest.hexdigest()[:16]


def _is_exactly(value: object, *kinds: type) -> bool:
    """Return True if a value's type is one of `kinds`. It avoids `isinstance` and `==`, which can run user code."""
    return id(type(value)) in map(id, kinds)


def _is_small_and_plain(argument: object) -> bool:
    values: list[Any] = [argument]
    length = 0
    for value in values:
        if _is_exactly(value, str, bytes):
            length += len(value)
        elif _is_exactly(value, int, Decimal):
            length += getsizeof(value)
        elif _is_exactly(value, list, tuple, set, frozenset, dict):
            if len(values) + len(value) > MAX_ARGUMENT_VALUES:
                return False
            values.extend(value)
            if type(value) is dict:
                values.extend(value.values())
        elif _is_exactly(value, datetime, time):
            if not _is_exactly(value.tzinfo, NoneType, timezone, ZoneInfo):
                return False
        elif not _is_exactly(value, NoneType, bool, float, UUID, date, timedelta):
            return False
    return length <= MAX_ARGUMENT_LENGTH and len(values) <= MAX_ARGUMENT_VALUES
