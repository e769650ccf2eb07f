"""Tries to keep the field defaults that factories generate, such as ids and times, the same in every attempt.

Decoding the same text twice would give two values. So the first decoding lists what was generated. That list is
recorded, and every attempt or replay adds it to the text before it decodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from dida.errors import InvalidValue
from dida.functions.annotations import Path, fields_of, is_model
from dida.functions.comparison import identical
from dida.functions.json_text import SCALARS, dump, read_exactly, to_json
from dida.functions.pydantic_types import at_path, has_path, put
from dida.functions.warnings import warn
from dida.protocols.wire.messages import Request

MAX_RECORDED_DEFAULTS_BYTES = 256 * 1024
"""The size limit for the generated defaults of one input or result, which must fit into one protocol message.

If they are larger, none of them is recorded.
"""


class KeepDefaults(Request, frozen=True):
    """Asks a step's worker to record generated defaults. The reply has the defaults that were recorded first.

    The worker handles this request itself, and never sends it to the storage.
    """

    text: str


Generated = list[tuple[Path, Any]]
"""The defaults that factories have generated for a value, as (JSON path, JSON data) pairs.

Each path is missing from the value's JSON text, and the data is what to insert there.
"""


class _Missing(NamedTuple):
    """A field that has a default factory and is absent from the JSON text.

    `path` is where it would be in the JSON, and `key` is its JSON key in the record.
    """

    path: Path
    record: Any
    name: str
    key: str | int

    @property
    def value(self) -> Any:
        return getattr(self.record, self.name, None)


def stabilized(
    value: Any, text: str, recorded: Generated | None, decode: Callable[[str], Any]
) -> tuple[Any, Generated]:
    """Return a decoded value and its factory-generated defaults, reusing the defaults of an earlier attempt.

    If defaults were `recorded`, `text` is decoded again with them. Otherwise the value is unchanged, and its own
    defaults are returned for the caller to record.

    A default that JSON would change, such as a secret, is left out. Its factory generates it anew in each attempt.
    """
    data = read_exactly(text)
    if recorded:
        value = decode(_completed(text, recorded))
        paths = {tuple(path) for path, _ in recorded}
        for each in _missing_in(value, data):
            if each.path in paths and is_model(type(each.record)):
                each.record.model_fields_set.discard(each.name)
        return value, recorded
    fields: dict[tuple[type, str], list[_Missing]] = {}
    for each in _missing_in(value, data):
        if each.name not in getattr(each.record, "model_fields_set", ()):  # else a validator has filled it in
            fields.setdefault((type(each.record), each.name), []).append(each)
    generated = _recordable([each for group in fields.values() for each in group], text, decode)
    if generated is None:
        generated = []
        again = {each.path: _to_data(each) for each in _missing_in(decode(text), data)}
        for (kind, name), group in fields.items():
            generated += (kept := _recordable(group, text, decode)) or ()
            if kept is None and _to_data(first := group[0]) not in (None, again.get(first.path)):
                warn(f"the default of {kind.__name__}.{name} differs in each attempt, because JSON would change it")
    return value, generated


def _recordable(fields: list[_Missing], text: str, decode: Callable[[str], Any]) -> Generated | None:
    """Return the paths and JSON data of the generated defaults, ready to be recorded.

    Defaults that are None or empty containers are left out. Return None if a JSON round trip would change any of the
    others.
    """
    fields = [each for each in fields if each.value is not None and not _is_empty(each.value)]
    generated = [(each.path, _to_data(each)) for each in fields]
    with suppress(InvalidValue):  # a default need not be valid
        value = decode(_completed(text, generated)) if fields else None
        decoded = {each.path: each.value for each in _missing_in(value, read_exactly(text))}
        if all(identical(each.value, decoded.get(each.path)) for each in fields):
            return generated
    return None


def _is_empty(value: object) -> bool:
    return isinstance(value, list | dict | set | tuple) and not value


def _missing_in(value: Any, data: Any) -> Iterator[_Missing]:
    waiting: list[tuple[Path, Any, Any]] = [((), value, data)]
    while waiting:
        path, value, data = waiting.pop()
        fields = fields_of(type(value))
        parts: Iterable[tuple[Any, Any]] = ()
        if getattr(value, "__pydantic_root_model__", False):
            waiting.append((path, value.root, data))
        elif fields is not None and isinstance(data, dict):
            for field in fields:
                if keys := next((keys for keys in field.paths if has_path(data, keys)), None):
                    waiting.append(((*path, *keys), getattr(value, field.name, None), at_path(data, keys)))
                elif field.generated and not field.local:
                    yield _Missing((*path, *field.paths[-1]), value, field.name, field.paths[-1][0])
        elif isinstance(value, dict) and isinstance(data, dict) and value.keys() <= data.keys():
            parts = value.items()
        elif isinstance(value, dict) and isinstance(data, dict) and len(value) == len(data):
            parts = zip(data, value.values(), strict=True)
        elif isinstance(value, list | tuple) and isinstance(data, list):
            parts = enumerate(value[: len(data)])
        waiting += (((*path, key), part, data[key]) for key, part in parts if type(part) not in SCALARS)


def _to_data(field: _Missing) -> Any:
    """Return the JSON data of a field; None if it has none."""
    with suppress(InvalidValue, ValueError):
        if is_model(type(field.record)):
            data = field.record.model_dump(
                mode="json", by_alias=True, round_trip=True, include={field.name}, warnings=False
            )
            return data.get(field.key)
        return read_exactly(to_json(field.value, field.name))
    return None


def _completed(text: str, generated: Generated) -> str:
    """Return a JSON text with the generated defaults inserted where it lacks them."""
    data = read_exactly(text)
    for path, value in generated:
        if has_path(data, path[:-1]) and not has_path(data, path):
            put(data, path, value)
    return dump(data).decode()


def defaults_text(generated: object) -> str:
    """Encode generated defaults for recording. Return an empty string if there are none, or if they are too large."""
    text = dump(generated) if generated else b""
    if len(text) > MAX_RECORDED_DEFAULTS_BYTES:
        warn(
            f"too many generated defaults to record (over {MAX_RECORDED_DEFAULTS_BYTES >> 10} KiB): "
            "they differ in each attempt"
        )
        return ""
    return text.decode()


def read_defaults(text: str) -> Any:
    """Decode the result of `defaults_text`. Return None if it is empty or invalid."""
    with suppress(msgspec.DecodeError):
        return read_exactly(text)
    return None
