"""The defaults that factories generate while a value is decoded, such as ids and times.

Decoding the same text twice would give two values. So the first decoding lists what was generated. That list is
recorded, and every attempt or replay adds it to the text before it decodes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from dida.errors import InvalidValue
from dida.functions.annotations import Path, fields_of, is_model
from dida.functions.json_text import SCALARS, dump, read_exactly, to_json
from dida.functions.pydantic_types import at_path, has_path, put
from dida.wire.messages import Request


class KeepDefaults(Request, frozen=True):
    """Never sent to the storage: a step's worker records these defaults, and returns the first that were recorded."""

    text: str


Generated = list[tuple[Path, Any]]
"""JSON data, each with the place where the text lacks it."""


def generated_in(value: Any, text: str) -> Generated:
    """Return the fields of a value that factories have filled because its JSON text lacks them."""
    found: Generated = []
    waiting: list[tuple[Path, Any, Any]] = [((), value, read_exactly(text))]
    while waiting:
        path, value, data = waiting.pop()
        for keys, part in _parts(value, data):
            if has_path(data, keys):
                waiting += [((*path, *keys), part, at_path(data, keys))] if type(part) not in SCALARS else []
            else:
                found.append(((*path, *keys), part))
    return found


def _parts(value: Any, data: Any) -> Iterator[tuple[Path, Any]]:
    """Yield the parts of a value that the data has, and the JSON data of those that were generated."""
    fields = fields_of(type(value))
    if getattr(value, "__pydantic_root_model__", False):
        yield (), value.root
    elif fields is not None and isinstance(data, dict):
        for field in fields:
            if keys := next((keys for keys in field.paths if has_path(data, keys)), None):
                yield keys, getattr(value, field.name, None)
            elif field.generated and not field.local and field.name not in getattr(value, "model_fields_set", ()):
                with suppress(InvalidValue, ValueError, AttributeError):  # it has no JSON form, so it cannot be kept
                    yield from _generated(value, field.name, field.paths[-1])
    elif isinstance(value, dict) and isinstance(data, dict) and value.keys() <= data.keys():
        yield from (((key,), each) for key, each in value.items())
    elif isinstance(value, dict) and isinstance(data, dict) and len(value) == len(data):
        yield from (((key,), each) for key, each in zip(data, value.values(), strict=True))
    elif isinstance(value, list | tuple) and isinstance(data, list):
        yield from (((index,), each) for index, each in enumerate(value[: len(data)]))


def _generated(record: Any, name: str, keys: Path) -> Iterator[tuple[Path, Any]]:
    if is_model(type(record)):
        data = record.model_dump(mode="json", by_alias=True, round_trip=True, include={name}).get(keys[0])
    else:
        data = read_exactly(to_json(getattr(record, name), name))
    if data not in (None, [], {}):
        yield keys, data


def completed(text: str, generated: Generated) -> str:
    """Return a JSON text with the generated fields that it lacks."""
    data = read_exactly(text)
    for path, value in generated:
        if has_path(data, path[:-1]) and not has_path(data, path):
            put(data, path, value)
    return dump(data).decode()


def defaults_text(generated: object) -> str:
    """Return generated defaults as they are recorded; empty if there are none."""
    return dump(generated).decode() if generated else ""


def read_defaults(text: str) -> Any:
    """Reverse `defaults_text`."""
    with suppress(msgspec.DecodeError):
        return read_exactly(text)
    return None
