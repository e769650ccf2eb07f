"""The JSON Schemas of annotations, from which forms and code generators work."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect

from dida.functions.json_text import json_base
from dida.functions.pydantic_types import TIME_ZONE_KEYWORD, adapter_of, is_custom

Schema = dict[str, Any]

_ZONELESS_FORMATS = {inspect.DateTimeType: "iso-date-time", inspect.TimeType: "iso-time"}
"""The formats of times whose zone may be missing. The standard's `date-time` and `time` require one."""


def schema_of(annotation: Any) -> Schema:
    """Return an annotation's JSON Schema. Raises TypeError if msgspec does not support the annotation."""
    models: Schema = {}

    def of_custom(kind: Any) -> Schema:
        if kind is object:
            return {}
        if not is_custom(kind):
            return msgspec.json.schema(json_base(kind))
        found: Schema = adapter_of(kind).schema()
        models.update(found.pop("$defs", {}))
        return found

    schema = msgspec.json.schema(annotation, schema_hook=of_custom)
    definitions = models | schema.pop("$defs", {})
    _describe_times(inspect.type_info(annotation), schema, dict(definitions))
    if reference := schema.pop("$ref", ""):  # forms and code generators expect the fields at the top
        name = reference.rpartition("/")[2]
        schema |= definitions[name] if repr(reference) in repr(definitions) else definitions.pop(name)
    return schema | {"$defs": definitions} if definitions else schema


def _describe_times(kind: inspect.Type, schema: Schema, unvisited: dict[str, Schema]) -> None:
    """Add a format to each datetime and time in a schema. msgspec describes most of them as any string."""
    if isinstance(kind, inspect.DateTimeType | inspect.TimeType):
        schema.setdefault("format", _ZONELESS_FORMATS[type(kind)])
        if kind.tz is not None:
            schema[TIME_ZONE_KEYWORD] = kind.tz
    for part, its_schema in _parts(kind, schema, unvisited):
        _describe_times(part, its_schema, unvisited)


def _parts(kind: inspect.Type, schema: Schema, unvisited: dict[str, Schema]) -> Iterator[tuple[inspect.Type, Schema]]:
    """Yield the types directly inside a type, each with its schema. A class is taken out of `unvisited`."""
    match kind:
        case inspect.Metadata():
            yield kind.type, schema
        case inspect.CollectionType():
            yield kind.item_type, schema.get("items") or {}
        case inspect.DictType():
            yield kind.value_type, schema.get("additionalProperties") or {}
        case inspect.TupleType():
            yield from zip(kind.item_types, schema.get("prefixItems", ()), strict=False)
        case inspect.UnionType():
            yield from _members(kind, schema, unvisited)
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() | inspect.NamedTupleType():
            found = unvisited.pop(schema.get("$ref", "").rpartition("/")[2], {})
            items = reversed(found.get("prefixItems", ()))  # a tag may come first
            yield from zip((field.type for field in reversed(kind.fields)), items, strict=False)
            yield from ((field.type, found.get("properties", {}).get(field.encode_name, {})) for field in kind.fields)


def _members(
    union: inspect.UnionType, schema: Schema, unvisited: dict[str, Schema]
) -> Iterator[tuple[inspect.Type, Schema]]:
    """Pair a union's types with their schemas. Apart from tagged structs, each JSON type has at most one of them."""
    options = [each for option in schema.get("anyOf", ()) for each in option.get("anyOf", [option])]
    for kind in union.types:
        bare = kind.type if isinstance(kind, inspect.Metadata) else kind
        is_time = isinstance(bare, inspect.DateTimeType | inspect.TimeType)
        for option in options:
            if "$ref" in option:
                fits = hasattr(bare, "cls") and bare.cls.__name__ == _title(option["$ref"], unvisited)
            else:
                fits = is_time == (option.get("type") == "string")
            if fits:
                yield kind, option


def _title(reference: str, definitions: dict[str, Schema]) -> str:
    """Return the name of the class to which a reference leads, without type arguments."""
    return str(definitions.get(reference.rpartition("/")[2], {}).get("title", "")).partition("[")[0]
