"""Reads annotations and the fields of record classes: dataclasses, attrs classes, msgspec structs, pydantic models."""

from __future__ import annotations

import re
import sys
import typing
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

import msgspec

Path = tuple[str | int, ...]
"""The keys and indexes that lead to a part of a JSON value."""

_QUALIFIERS = (typing.Required, typing.NotRequired, typing.Final)
_CONSTANT_FACTORIES = (None, list, dict, set, frozenset, tuple)


class Field(NamedTuple):
    """One field of a record class."""

    name: str
    paths: tuple[Path, ...]
    """The JSON paths from which the field may be read, in order of precedence. It is written to the last one."""
    generated: bool = False
    """True if the field's default comes from a factory, and so may differ each time.

    Factories such as `list` and `dict`, which always give an empty container, do not count.
    """
    local: bool = False
    """True if the field is not meant to reach the receiver.

    That is a field with pydantic's `exclude`, or one with `init=False` that is private or excluded from comparison.
    """
    computed: bool = False
    """True if the field has `init=False`, so that its class may recompute it on the receiving side."""


def unwrap(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return an annotation without aliases and qualifiers, and the metadata of its `Annotated` layers."""
    metadata: tuple[Any, ...] = ()
    while True:
        origin = get_origin(annotation)
        if origin is Annotated:
            annotation, metadata = annotation.__origin__, (*annotation.__metadata__, *metadata)
        elif origin in _QUALIFIERS:
            annotation = get_args(annotation)[0]
        elif type(annotation) is typing.NewType:
            annotation = annotation.__supertype__
        elif type(alias := origin or annotation).__name__ == "TypeAliasType":
            annotation = _substitute(
                alias.__value__, dict(zip(alias.__type_params__, get_args(annotation), strict=False))
            )
        else:
            return annotation, metadata


def _substitute(annotation: Any, arguments: dict[Any, Any]) -> Any:
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation.__bound__ or Any)
    variables = () if isinstance(annotation, type) else getattr(annotation, "__parameters__", ())
    return annotation[tuple(arguments.get(each, each) for each in variables)] if variables and arguments else annotation


def field_annotations(annotation: Any) -> dict[str, Any] | None:
    """Return the annotations of a class's fields, by JSON key.

    Returns None for a type without fields, and for a pydantic model, which pydantic decodes itself.
    """
    kind = get_origin(annotation) or annotation
    if not isinstance(kind, type) or is_model(kind):
        return None
    if (fields := fields_of(kind)) is None and not issubclass(kind, dict | tuple):
        return None
    hints = get_type_hints(kind, include_extras=True)
    keys = {each.name: str(each.paths[-1][0]) for each in fields} if fields else {name: name for name in hints}
    arguments = dict(zip(getattr(kind, "__parameters__", ()), get_args(annotation), strict=False))
    return {key: _substitute(hints.get(name, Any), arguments) for name, key in keys.items()} or None


def reachable(annotation: Any) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Yield an annotation and all annotations nested in it, each as `unwrap` returns it.

    The fields of pydantic models are skipped.
    """
    waiting, seen = [annotation], []
    while waiting:
        base, metadata = unwrap(waiting.pop())
        yield base, metadata
        if base not in seen and get_origin(base) is not Literal:
            seen.append(base)
            waiting += (field_annotations(base) or {}).values() or get_args(base)


def _fields_of(kind: Any) -> tuple[Field, ...] | None:
    """Return the fields of a record class, or None for any other class."""
    if is_model(kind) or is_pydantic_dataclass(kind):
        infos = kind.model_fields if is_model(kind) else kind.__pydantic_fields__
        return tuple(_model_field(name, info) for name, info in infos.items())
    if issubclass(kind, msgspec.Struct):
        defaults = dict(zip(reversed(kind.__struct_fields__), reversed(kind.__struct_defaults__), strict=False))
        return tuple(
            Field(name, ((key,),), _is_generated(getattr(defaults.get(name), "factory", None)))
            for name, key in zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
        )
    if hasattr(kind, "__dataclass_fields__"):
        from dataclasses import MISSING, fields  # loaded already; the CLI starts without it

        found = [
            (each, each.default_factory is not MISSING and _is_generated(each.default_factory)) for each in fields(kind)
        ]
    elif hasattr(kind, "__attrs_attrs__"):
        found = [(each, _is_generated(getattr(each.default, "factory", None))) for each in kind.__attrs_attrs__]
    else:
        return None
    return tuple(Field(it.name, ((it.name,),), generated, _is_local(it), not it.init) for it, generated in found)


fields_of: Callable[[Any], tuple[Field, ...] | None] = lru_cache(maxsize=1024)(_fields_of)


def _is_local(field: Any) -> bool:
    compared = field.compare if hasattr(field, "compare") else field.eq
    return not field.init and (field.name[0] == "_" or not compared)


def annotation_of(kind: Any, name: str) -> Any:
    """Return the annotation of a record class's field."""
    if is_model(kind):
        return kind.model_fields[name].annotation
    return get_type_hints(kind).get(name, Any)


def _is_generated(factory: object) -> bool:
    return factory not in _CONSTANT_FACTORIES


def _model_field(name: str, info: Any) -> Field:
    alias = info.validation_alias or name
    choices = (getattr(each, "path", (each,)) for each in getattr(alias, "choices", (alias,)))
    paths = (*map(tuple, choices), (name,), (info.serialization_alias or name,))
    return Field(name, paths, _is_generated(info.default_factory), bool(info.exclude), info.init is False)


def is_model(kind: Any) -> bool:
    """Return True for a pydantic model class."""
    return sys.modules.get("pydantic") is not None and isinstance(kind, type) and _extends_base_model(kind)


@lru_cache(maxsize=1024)  # its metaclass makes the check slow, and walks ask for every record
def _extends_base_model(kind: Any) -> bool:
    return issubclass(kind, sys.modules["pydantic"].BaseModel)


def is_pydantic_dataclass(kind: Any) -> bool:
    """Return True for a class that `pydantic.dataclasses.dataclass` has made."""
    return isinstance(kind, type) and "__pydantic_fields__" in vars(kind) and hasattr(kind, "__dataclass_fields__")


def type_name(annotation: Any) -> str:
    """Return an annotation as its author wrote it, without module paths."""
    if isinstance(annotation, type):
        return "None" if annotation is type(None) else annotation.__name__
    return re.sub(r"(?<!['\w])[A-Za-z_][^\s\[\],|']*\.(?=[A-Za-z_])", "", repr(annotation))
