"""Compares a value with what its receiver would decode, field by field. It does not rely on the `__eq__` of classes."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from dida.functions.annotations import fields_of, is_model
from dida.functions.json_text import SCALARS, builtin, dump

_SEQUENCES = (list, tuple, deque)
_BINARY = (bytes, bytearray, memoryview)
_JSON_TYPES = (str, int, float, list, dict)


class Difference(NamedTuple):
    """A part of a value that would not arrive as it was sent. `path` is empty for the whole value."""

    path: str
    sent: Any
    received: Any

    @property
    def is_base64(self) -> bool:
        """True if bytes would arrive as text."""
        return isinstance(self.sent, _BINARY) and isinstance(self.received, str)

    @property
    def is_time_zone(self) -> bool:
        """True if only the name of a time zone would be lost."""
        return isinstance(self.sent, datetime) and isinstance(self.received, datetime) and _same_time(*self[1:])


def differences(sent: Any, received: Any, classes: Container[type]) -> Iterator[Difference]:
    """Yield the parts that differ. `classes` are those of the annotation: none may turn into an unrelated one."""
    waiting: list[tuple[Any, Any, Any]] = [((), sent, received)]
    while waiting:
        path, sent, received = waiting.pop()
        if type(sent) is type(received) and type(sent) in SCALARS:
            same = sent == received
        elif (parts := _parts(sent, received, classes)) is not None:
            waiting += reversed([((path, key), mine, theirs) for key, mine, theirs in parts])
            continue
        else:
            same = _same_leaf(builtin(sent), received)
        if not same:
            yield Difference(_path_text(path), sent, received)


def _parts(sent: Any, received: Any, classes: Container[type]) -> list[tuple[str, Any, Any]] | None:
    """Return the corresponding parts of two containers or records, or None if they are to be compared whole."""
    if fields_of(type(sent)) is not None:
        if (fields := fields_of(type(received))) is None:
            return []  # an untyped receiver gets the record's JSON form
        if type(sent) in classes and not _are_related(type(sent), type(received)):
            return None
        local = {each.name for each in (*fields, *(fields_of(type(sent)) or ())) if each.local}
        names = [each.name for each in fields if each.name not in local and hasattr(sent, each.name)]
        parts = [(f".{name}", getattr(sent, name), getattr(received, name, None)) for name in names]
        if is_model(type(sent)) and is_model(type(received)) and received.__pydantic_extra__ is not None:
            extra = received.__pydantic_extra__
            parts += [(f".{key}", each, extra.get(key)) for key, each in (sent.__pydantic_extra__ or {}).items()]
        return parts
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        if all(key in sent for key in received):  # a TypedDict drops the keys that it does not declare
            return [(f"[{key!r}]", sent[key], each) for key, each in received.items()]
        if len(sent) == len(received) and all(map(_same_key, sent, received)):
            return [(f"[{key!r}]", sent[key], each) for key, each in zip(sent, received.values(), strict=True)]
    if isinstance(sent, _SEQUENCES) and isinstance(received, _SEQUENCES) and len(sent) == len(received):
        return [(f"[{index}]", *pair) for index, pair in enumerate(zip(sent, received, strict=True))]
    return None


def _are_related(sent: type, received: type) -> bool:
    generic = getattr(received, "__pydantic_generic_metadata__", {}).get("origin")
    return issubclass(sent, generic or received)


def _same_key(sent: Any, received: Any) -> bool:
    return dump({sent: 0}) == dump({received: 0}) or (isinstance(sent, str) and not isinstance(received, str))


def _same_leaf(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime):
        return _same_time(sent, received) and not _has_zone_rules(sent)
    if isinstance(sent, _BINARY) != isinstance(received, _BINARY):
        return False
    if fields_of(type(sent)) is not None:
        return False
    if isinstance(sent, set | frozenset) and isinstance(received, (*_SEQUENCES, set, frozenset)):
        return sent == received or sorted(map(dump, sent)) == sorted(map(dump, received))
    if type(sent) in (*_JSON_TYPES, tuple) and not isinstance(received, (*_JSON_TYPES, tuple, type(None))):
        return True  # the sender has given the JSON form, such as a dict for a model or a string for a UUID
    if isinstance(received, _JSON_TYPES) and not isinstance(sent, (*_JSON_TYPES, tuple, type(None))):
        return True  # an untyped receiver gets the JSON form
    try:
        has_equality = sent is None or any("__eq__" in vars(each) for each in type(sent).__mro__[:-1])
        return not has_equality or bool(sent == received) or bool(sent != sent and received != received)
    except Exception:  # noqa: BLE001 - an array, for example, cannot say whether it is equal
        return True


def _same_time(sent: datetime, received: datetime) -> bool:
    if sent.utcoffset() is None or received.utcoffset() is None:
        return sent == received
    origin = datetime(2000, 1, 1, tzinfo=UTC)  # `==` is always false for a time that daylight saving repeats
    return sent - origin == received - origin


def _has_zone_rules(time: datetime) -> bool:
    """Return True for a time in a zone whose offset changes."""
    return time.tzinfo is not None and time.tzinfo.utcoffset(None) is None


def _path_text(path: Any) -> str:
    keys: list[str] = []
    while path:
        path, key = path
        keys.append(key)
    return "".join(reversed(keys)).removeprefix(".")


def records_in(value: Any) -> Iterator[Any]:
    """Yield the outermost records in a value."""
    waiting = [value]
    while waiting:
        if type(value := waiting.pop()) in SCALARS:
            continue
        if fields_of(type(value)) is not None:
            yield value
        elif isinstance(value, (Mapping, *_SEQUENCES, set, frozenset)):
            waiting += value.values() if isinstance(value, Mapping) else value
