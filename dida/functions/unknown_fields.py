"""Carries the fields that a record's class lacks over an update, so that older code erases nothing of newer code's."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from dida.errors import InvalidValue
from dida.functions.annotations import fields_of
from dida.functions.encoding import Codec
from dida.functions.json_text import dump, read_exactly, to_json

_WHAT = "record"


class _Unknown(NamedTuple):
    """What the stored JSON of one part of a value has, and the decoded part lacks."""

    part: Any
    fields: dict[str, Any]
    below: dict[Any, _Unknown]
    """The same for the parts inside, by their JSON key. The items of a list are found by their `id`."""


class UnknownFields:
    """The fields of a stored `text` that its decoded `value` lacks. Create it before the value is changed."""

    def __init__(self, text: str, value: Any) -> None:
        self._found: _Unknown | None = None
        if "{" in text and text.lstrip().startswith(("{", "[")):
            with suppress(InvalidValue, ValueError):  # it is a string, or cannot be written back as it was read
                if (known := to_json(value, _WHAT)) != text:
                    self._found = _find(value, read_exactly(text), read_exactly(known))

    def added_to(self, text: str, value: Any, codec: Codec) -> str:
        """Return the `text` of a new `value` with these fields, unless it would then be read as another value."""
        if self._found is None or not text.startswith(("{", "[")):
            return text
        with suppress(InvalidValue, ValueError):
            merged = dump(_add(self._found, value, read_exactly(text))).decode()
            # A validator may read an old field's name into a new field, which must not undo the update.
            if to_json(codec.decode(merged, _WHAT), _WHAT) == to_json(codec.decode(text, _WHAT), _WHAT):
                return merged
        return text


def _find(value: Any, stored: Any, known: Any) -> _Unknown | None:
    if stored == known or type(stored) is not type(known):
        return None
    fields: dict[str, Any] = {}
    found: Iterator[tuple[Any, _Unknown | None]]
    if isinstance(stored, dict):
        declared = {path[0] for field in fields_of(type(value)) or () for path in field.paths if path}
        fields = {key: data for key, data in stored.items() if key not in known and key not in declared}
        found = ((key, _find(part, stored.get(key), known[key])) for key, part in _members(value, known))
    elif isinstance(stored, list) and isinstance(value, list | tuple) and len(value) == len(stored) == len(known):
        items = zip(value, stored, known, strict=True)
        found = ((id(item), _find(item, old, own)) for item, old, own in items if _is_same_item(old, own))
    else:
        return None
    below = {key: each for key, each in found if each is not None}
    return _Unknown(value, fields, below) if fields or below else None


def _is_same_item(stored: Any, known: Any) -> bool:
    """Return False if two items of a list differ in a number or a string, as when a validator has sorted the list."""
    if not (isinstance(stored, dict) and isinstance(known, dict)):
        return True
    return all(stored.get(key, data) == data for key, data in known.items() if isinstance(data, int | str))


def _members(value: Any, data: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the parts of a dictionary or a record with their keys in its JSON `data`."""
    if isinstance(value, Mapping):
        if value.keys() == data.keys():
            yield from value.items()
        elif len(value) == len(data):  # its keys are no strings
            yield from zip(data, value.values(), strict=True)
        return
    for field in fields_of(type(value)) or ():
        if field.paths and len(path := field.paths[-1]) == 1 and path[0] in data:
            yield str(path[0]), getattr(value, field.name, None)


def _add(unknown: _Unknown, value: Any, data: Any) -> Any:
    if isinstance(data, dict) and type(value) is type(unknown.part):
        for key, part in _members(value, data):
            if key in unknown.below:
                data[key] = _add(unknown.below[key], part, data[key])
        return data | {key: each for key, each in unknown.fields.items() if key not in data}
    if isinstance(data, list) and isinstance(value, list | tuple) and len(value) == len(data):
        found = (unknown.below.get(id(item)) for item in value)
        return [old if each is None else _add(each, each.part, old) for each, old in zip(found, data, strict=True)]
    return data
