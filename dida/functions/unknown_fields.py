"""Carries the fields that a record's class lacks over an update, so that older code erases nothing of newer code's."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from dida.errors import InvalidValue
from dida.functions.annotations import fields_of
from dida.functions.encoding import Codec
from dida.functions.json_text import dump, read_exactly, to_json

_WHAT = "record"


class _Part(NamedTuple):
    """A record or a dictionary in a value that was read, with the stored `fields` that it lacks."""

    value: Any
    fields: dict[str, Any]
    below: dict[str, _Part]
    """The records and dictionaries inside, by their JSON key."""


class UnknownFields:
    """The fields of a stored `text` that its decoded `value` lacks. Create it before the value is changed.

    An object that was read keeps its fields wherever it moves. A new one gets those of the object that had its place,
    if that was of the same class and not in a list.
    """

    def __init__(self, text: str, value: Any, codec: Codec) -> None:
        self._codec = codec
        self._root: _Part | None = None
        self._by_id: dict[int, _Part] = {}
        if "{" in text and text.lstrip().startswith(("{", "[")):
            with suppress(InvalidValue, ValueError):  # it is a string, or cannot be written back as it was read
                if (known := to_json(value, _WHAT)) != text:
                    self._root = self._find(value, read_exactly(text), read_exactly(known))

    def added_to(self, text: str, value: Any) -> str:
        """Return the `text` of a new `value` with these fields, unless it would then be read as another value."""
        if not (any(part.fields for part in self._by_id.values()) and text.startswith(("{", "["))):
            return text
        with suppress(InvalidValue, ValueError):
            merged = dump(self._add(self._root, value, read_exactly(text))).decode()
            decode = self._codec.decode
            # A validator may read an old field's name into a new field, which must not undo the update.
            if to_json(decode(merged, _WHAT), _WHAT) == to_json(decode(text, _WHAT), _WHAT):
                return merged
        return text

    def _find(self, value: Any, stored: Any, known: Any) -> _Part | None:
        value = _unwrapped(value)
        if isinstance(known, list) and isinstance(stored, list) and _has_items(value, known) and _is_nested(known):
            for each in zip(value, stored if stored == known else _in_order_of(known, stored), known, strict=True):
                self._find(*each)
        if not (isinstance(known, dict) and isinstance(stored, dict)):
            return None

        declared = {path[0] for field in fields_of(type(value)) or () for path in field.paths if path}
        fields = {key: data for key, data in stored.items() if key not in known and key not in declared}
        if isinstance(value, Mapping) and not known.keys() <= stored.keys() and len(known) == len(stored):
            stored, fields = dict(zip(known, stored.values(), strict=True)), {}  # its keys are spelled otherwise now
        elif fields and isinstance(value, Mapping) and not self._codec.may_be_typed_dict(value):
            fields = {}  # they are entries that a validator has removed
        found = ((key, self._find(part, stored.get(key), known[key])) for key, part in _members(value, known))
        self._by_id[id(value)] = part = _Part(value, fields, {key: each for key, each in found if each is not None})
        return part

    def _add(self, predecessor: _Part | None, value: Any, data: Any) -> Any:
        value = _unwrapped(value)
        if isinstance(data, list) and _has_items(value, data) and _is_nested(data):
            return [self._add(None, *each) for each in zip(value, data, strict=True)]
        if not isinstance(data, dict):
            return data

        read = self._by_id.get(id(value), predecessor)
        if read is None or type(read.value) is not type(value):
            read = _Part(value, {}, {})
        for key, part in _members(value, data):
            data[key] = self._add(read.below.get(key), part, data[key])
        return data | {key: each for key, each in read.fields.items() if key not in data}


def _unwrapped(value: Any) -> Any:
    return value.root if getattr(value, "__pydantic_root_model__", False) else value


def _has_items(value: Any, data: list[Any]) -> bool:
    return isinstance(value, list | tuple) and len(value) == len(data)


def _is_nested(parts: Iterable[Any]) -> bool:
    """Return True if any of these JSON values is an object or an array, and so may hold fields."""
    return not {dict, list}.isdisjoint(map(type, parts))


def _in_order_of(known: list[Any], stored: list[Any]) -> list[Any]:
    """Return the stored item for each decoded one, since a validator may have sorted the list.

    An item that matches none keeps its place if that is left over, as when a validator has changed its text.
    """
    keys = {key for item in known if isinstance(item, dict) for key in item}
    keys.intersection_update(*(item for item in stored if isinstance(item, dict)))

    def identity(item: Any) -> tuple[object, ...]:
        parts = map(item.get, keys) if isinstance(item, dict) else ()
        return tuple(part if isinstance(part, int | str) else None for part in parts)

    places: dict[tuple[object, ...], deque[int]] = {}
    for place, item in enumerate(stored):
        places.setdefault(identity(item), deque()).append(place)
    matches = [found.popleft() if (found := places.get(identity(item))) else None for item in known]
    taken = set(matches)
    return [
        stored[match] if match is not None else None if place in taken or place >= len(stored) else stored[place]
        for place, match in enumerate(matches)
    ]


def _members(value: Any, data: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the parts of a dictionary or a record with their keys in its JSON `data`, unless all are scalars."""
    if not _is_nested(data.values()):
        return
    if isinstance(value, Mapping):
        if value.keys() == data.keys():
            yield from value.items()
        elif len(value) == len(data):  # its keys are no strings
            yield from zip(data, value.values(), strict=True)
        return
    for field in fields_of(type(value)) or ():
        if field.paths and len(path := field.paths[-1]) == 1 and path[0] in data:
            yield str(path[0]), getattr(value, field.name, None)
