"""Typed values as text. `str` passes through as it is; other types are JSON, validated by msgspec. Never pickle."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from math import isfinite
from typing import Any

import msgspec

from dida.errors import InvalidValue

MASK = "**********"
"""What pydantic writes in place of a secret."""
EXACT = frozenset({str, int, bool, type(None)})


class Codec:
    """Encodes and decodes the values of one annotation. Raises TypeError if it is not supported."""

    def __init__(self, annotation: Any) -> None:
        self._type = annotation = Any if annotation is object else annotation
        self._decoder = msgspec.json.Decoder(annotation, dec_hook=_validate_model)
        self._text = isinstance(msgspec.inspect.type_info(annotation), msgspec.inspect.StrType)
        self.schema = _schema(annotation)
        described = repr(msgspec.inspect.type_info(annotation))
        self._defaults = "DataclassType(" in described and "required=False" in described

    def decode(self, text: str, what: str) -> Any:
        """Return the value of a text. Raises InvalidValue, which names `what` and the field."""
        if self._type is str:
            return text
        try:
            value = msgspec.convert(text, self._type) if self._text else self._decoder.decode(text)
            if self._defaults:
                _set_defaults(value)
            return value
        except (msgspec.DecodeError, RecursionError) as problem:
            with suppress(msgspec.ValidationError):  # a date, a UUID or an enum member needs no quotes
                return msgspec.convert(text, self._type, dec_hook=_validate_model)
            if isinstance(problem, msgspec.ValidationError):
                raise InvalidValue(f"invalid {what}: {problem}") from None
            raise InvalidValue(
                f"invalid {what}: expected JSON for {type_name(self._type)}, got {text[:60]!r}"
            ) from None

    def encode(self, value: Any, what: str) -> str:
        """Return a text that decodes to the value. Raises InvalidValue if there is none, or it has another type."""
        if self._text:
            if not isinstance(value, str):
                raise InvalidValue(f"invalid {what}: expected str, got {type(value).__name__}")
            text = value
        elif self._type is Any and type(value) is str and self.decode(value, what) == value:
            return value
        else:
            text = to_json(value, what)
        if self._type is not Any:
            self.decode(text, what)
        return text


@lru_cache(maxsize=1024)
def codec(annotation: Any) -> Codec:
    """Return the codec of a type that is named at run time. Raises InvalidValue if it is not supported."""
    try:
        return Codec(annotation)
    except (TypeError, NameError) as problem:
        is_value = isinstance(annotation, int | float)
        hint = f"name a type such as int here, and pass a default as default={annotation}" if is_value else problem
        raise InvalidValue(f"unsupported type {type_name(annotation)}: {hint}") from None


def encode(value: Any, what: str) -> str:
    """Return the text of a value whose type is not declared."""
    return value if type(value) is str else to_json(value, what)


def to_json(value: Any, what: str) -> str:
    """Return a value as JSON. Sets are sorted, because their order differs from process to process."""
    try:
        text = msgspec.json.encode(value, enc_hook=_dump_model).decode()
        if ("[" in text or "null" in text or MASK in text) and _settle(value, data := json.loads(text)):
            return msgspec.json.encode(data).decode()
        return text
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError) as problem:
        raise InvalidValue(f"cannot encode {what}: {problem}") from None


def _set_defaults(value: Any) -> None:
    """msgspec leaves a dataclass's defaults on its class when it decodes, and then omits them when it encodes."""
    members: Iterable[Any] = ()
    if isinstance(value, dict | list | tuple | set | frozenset):
        members = value.values() if isinstance(value, dict) else value
    elif isinstance(value, msgspec.Struct):
        members = msgspec.structs.astuple(value)
    elif hasattr(value, "__dataclass_fields__"):
        from dataclasses import fields  # loaded already; the CLI starts without it

        named = {each.name: getattr(value, each.name) for each in fields(value) if hasattr(value, each.name)}
        getattr(value, "__dict__", {}).update(named)
        members = named.values()
    elif hasattr(value, "__attrs_attrs__"):
        members = [getattr(value, each.name, None) for each in value.__attrs_attrs__]
    for member in members:
        if type(member) not in EXACT:
            _set_defaults(member)


def _settle(value: Any, data: Any) -> bool:
    """Sort the sets in `data`, the value's JSON form; return True if it has any. Raises ValueError if it is lossy."""
    if type(value) not in (dict, list, float) and _is_model(type(value)) and value.__pydantic_root_model__:
        return _settle(value.root, data)
    if not isinstance(data, list | dict):
        if data is None and isinstance(value, float) and not isfinite(value):
            raise ValueError(f"{value} has no JSON form: use None or a string")
        if data == MASK and hasattr(value, "get_secret_value"):
            raise ValueError(f"a {type(value).__name__} would become asterisks: pass its get_secret_value()")
        return False
    found = sum(_settle(member, form) for member, form in _members(value, data) if type(member) not in EXACT)
    if isinstance(value, set | frozenset) and isinstance(data, list):
        data.sort(key=msgspec.json.encode)
        with suppress(TypeError):  # not all members can be compared
            data[:] = sorted(data)
        return True
    return bool(found)


def _members(value: Any, data: list[Any] | dict[str, Any]) -> Iterable[tuple[Any, Any]]:
    """Pair the members of a container or an object with their JSON forms."""
    if isinstance(data, list):
        if isinstance(value, msgspec.Struct):
            return zip(msgspec.structs.astuple(value), data[value.__struct_config__.tag is not None :], strict=False)
        return zip(value, data, strict=False) if isinstance(value, Collection) else ()
    if isinstance(value, dict):
        return zip(value.values(), data.values(), strict=False)
    names = {}
    if isinstance(value, msgspec.Struct):
        names = dict(zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True))
    elif _is_model(type(value)):
        names = {field.serialization_alias: name for name, field in type(value).model_fields.items()}
    return ((getattr(value, names.get(key, key), None), form) for key, form in data.items())


def type_name(annotation: Any) -> str:
    """Return an annotation as its author wrote it, without module paths."""
    if isinstance(annotation, type):
        return "None" if annotation is type(None) else annotation.__name__
    return re.sub(r"(?<!['\w])[A-Za-z_][^\s\[\],|']*\.(?=[A-Za-z_])", "", repr(annotation))


def _schema(annotation: Any) -> dict[str, Any]:
    models: dict[str, Any] = {}

    def of_model(kind: Any) -> dict[str, Any]:
        if kind is object:
            return {}
        if not _is_model(kind):
            raise TypeError(_unsupported(kind))
        found: dict[str, Any] = kind.model_json_schema()
        models.update(found.pop("$defs", {}))
        return found

    schema = msgspec.json.schema(annotation, schema_hook=of_model)
    definitions = models | schema.pop("$defs", {})
    if reference := schema.pop("$ref", ""):  # forms and code generators expect the fields at the top
        name = reference.rpartition("/")[2]
        schema |= definitions[name] if repr(reference) in repr(definitions) else definitions.pop(name)
    return schema | {"$defs": definitions} if definitions else schema


def _is_model(kind: Any) -> bool:
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(kind, type) and issubclass(kind, pydantic.BaseModel)


def _unsupported(kind: Any) -> str:
    if hasattr(kind, "__await__"):
        return f"{type_name(kind)} has no JSON form: put await before the call"
    return f"{type_name(kind)} has no JSON form: use a dataclass, an attrs class, a pydantic model or a built-in type"


def _dump_model(value: Any) -> Any:
    if not _is_model(type(value)):
        raise TypeError(_unsupported(type(value)))
    return value.model_dump(mode="json", by_alias=True, round_trip=True)


def _validate_model(kind: Any, value: Any) -> Any:
    if kind is object:
        return value
    try:
        return kind.model_validate_json(msgspec.json.encode(value))
    except sys.modules["pydantic"].ValidationError as problem:
        first = problem.errors()[0]
        raise ValueError(f"{'.'.join(map(str, (kind.__name__, *first['loc'])))}: {first['msg']}") from None
