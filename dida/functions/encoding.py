"""Typed values as text. `str` passes through as it is; other types are JSON, validated by msgspec. Never pickle."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from dida.errors import InvalidValue


class Codec:
    """Encodes and decodes the values of one annotation. Raises TypeError if it is not supported."""

    def __init__(self, annotation: Any) -> None:
        self._type = annotation = Any if annotation is object else annotation
        self._decoder = msgspec.json.Decoder(annotation, dec_hook=_validate_model)
        self._text = isinstance(msgspec.inspect.type_info(annotation), msgspec.inspect.StrType)
        self.schema = _schema(annotation)
        self._has_set = "SetType(" in repr(msgspec.inspect.type_info(annotation))

    def decode(self, text: str, what: str) -> Any:
        """Return the value of a text. Raises InvalidValue, which names `what` and the field."""
        if self._type is str:
            return text
        try:
            return msgspec.convert(text, self._type) if self._text else self._decoder.decode(text)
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
            text = to_json(value, what, self._has_set)
        if self._type is not Any:
            self.decode(text, what)
        return text


@lru_cache(maxsize=1024)
def codec(annotation: Any) -> Codec:
    """Return the codec of a type that is named at run time. Raises InvalidValue if it is not supported."""
    try:
        return Codec(annotation)
    except (TypeError, NameError) as problem:
        raise InvalidValue(f"unsupported type {type_name(annotation)}: {problem}") from None


def encode(value: Any, what: str) -> str:
    """Return the text of a value whose type is not declared."""
    return value if type(value) is str else to_json(value, what)


def to_json(value: Any, what: str, sort: bool = False) -> str:
    """Return a value as JSON. Sets are sorted, because their order differs from process to process."""
    try:
        if sort or isinstance(value, set | frozenset):
            with suppress(TypeError):  # not all members can be compared
                return msgspec.json.encode(value, enc_hook=_dump_model, order="deterministic").decode()
        return msgspec.json.encode(value, enc_hook=_dump_model).decode()
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError) as problem:
        raise InvalidValue(f"cannot encode {what}: {problem}") from None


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
