"""Lets pydantic validate the annotations that are its own, wherever they stand in a type.

msgspec decodes every type that it knows, and calls pydantic for models. It ignores the constraints in `PositiveInt` and
the like, so `preparer` has pydantic check those parts of the JSON data first. It also adapts the data of models, which
may write a field under one key and read it from another. pydantic is never imported unless the user has done so.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cache, cached_property, lru_cache, partial
from itertools import chain, repeat
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec

from dida.base import decoding
from dida.functions.annotations import field_annotations, is_model, is_pydantic_dataclass, reachable, unwrap
from dida.functions.json_text import Number, dump, json_base, read_exactly
from dida.functions.warnings import log_warning

Prepare = Callable[[Any], Any]
MIN_PYDANTIC_VERSION = (2, 9)

TIME_ZONE_KEYWORD = "x-time-zone"
"""In a JSON Schema, it is true if a time must have a zone, and false if it must have none."""

Schema = Mapping[str, Any]
"""A node of a pydantic core schema."""

_PACKAGES = ("pydantic", "pydantic_core", "annotated_types")


class Rejected(ValueError):
    """A pydantic validation error. `path` locates the invalid part of the value."""

    def __init__(self, problem: Any) -> None:
        first = problem.errors()[0]
        super().__init__(first["msg"])
        self.path: list[object] = list(first["loc"])

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path))}: {self.args[0]}" if self.path else str(self.args[0])


def is_field_info(value: object) -> bool:
    """Return True for what `pydantic.Field` returns."""
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and isinstance(value, fields.FieldInfo)


def is_custom(kind: Any) -> bool:
    """Return True for a class that only pydantic can read, such as a model or `HttpUrl`."""
    return "pydantic" in sys.modules and isinstance(kind, type) and hasattr(kind, "__get_pydantic_core_schema__")


def is_constrained(base: Any, metadata: tuple[Any, ...]) -> bool:
    """Return True if msgspec would decode an annotation but ignore pydantic's rules for it."""
    if "pydantic" not in sys.modules:
        return False
    return is_pydantic_dataclass(get_origin(base) or base) or is_marker(base) or any(map(_is_rule, metadata))


def _is_rule(metadata: Any) -> bool:
    if is_field_info(metadata):
        return bool(metadata.metadata or metadata.discriminator)
    return hasattr(metadata, "__get_pydantic_core_schema__") or type(metadata).__module__.partition(".")[0] in _PACKAGES


def is_marker(kind: Any) -> bool:
    """Return True for a pydantic class that only marks a constraint, such as `AwareDatetime`.

    Its values are instances of another class, so msgspec refuses them.
    """
    return is_custom(kind) and kind.__bases__ == (object,) and "__init__" not in vars(kind)


def version_problem() -> str:
    """Return upgrade advice if the imported pydantic is older than `MIN_PYDANTIC_VERSION`, or else an empty string."""
    version = str(getattr(sys.modules.get("pydantic"), "VERSION", ""))
    if not version or tuple(map(int, re.findall(r"\d+", version)[:2])) >= MIN_PYDANTIC_VERSION:
        return ""
    return (
        f"DIDA needs pydantic {MIN_PYDANTIC_VERSION[0]}.{MIN_PYDANTIC_VERSION[1]} or newer, not {version}: upgrade it"
    )


@cache
def _warn_if_too_old() -> None:
    if problem := version_problem():
        log_warning(problem)


@cache
def _schema_generator() -> type:
    """Return a generator of JSON Schemas that also marks decimals, and says whether a datetime needs a zone."""
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        def datetime_schema(self, schema: Any) -> dict[str, Any]:
            rule = schema.get("tz_constraint")
            return super().datetime_schema(schema) | ({} if rule is None else {TIME_ZONE_KEYWORD: rule != "naive"})

        def decimal_schema(self, schema: Any) -> dict[str, Any]:
            places = {"x-decimal-places": schema["decimal_places"]} if "decimal_places" in schema else {}
            return super().decimal_schema(schema) | {"format": "decimal"} | places

    return Generator


class Adapter:
    """Wraps pydantic's `TypeAdapter` for one annotation, and can adapt JSON data to the keys that it reads."""

    def __init__(self, annotation: Any) -> None:
        _warn_if_too_old()
        self._adapter = sys.modules["pydantic"].TypeAdapter(annotation)
        self.schema = partial(self._adapter.json_schema, schema_generator=_schema_generator())
        self.to_data = partial(self._adapter.dump_python, mode="json", by_alias=True, round_trip=True, warnings=False)

    @cached_property
    def nodes(self) -> list[Schema]:
        """All nodes of its core schema."""
        return list(_nodes(self._adapter.core_schema))

    @cached_property
    def needs_adapting(self) -> bool:
        """True if the schema has a decimal, or a field that is written under one key and read from another."""
        return any(node["type"] == "decimal" or any(map(_new_key, _fields(node))) for node in self.nodes)

    @cached_property
    def _definitions(self) -> dict[str, Schema]:
        return {node["ref"]: node for node in self.nodes if "ref" in node}

    def validate(self, data: Any) -> Any:
        """Validate JSON data without adapting it, and return the value. Raises Rejected."""
        try:
            return self._adapter.validate_json(dump(data))
        except sys.modules["pydantic"].ValidationError as problem:
            raise Rejected(problem) from None

    def read(self, data: Any) -> Any:
        """Adapt the keys and decimals of JSON data, validate it, and return the value. Raises Rejected."""
        return self.validate(self.adapted(data))

    def adapted(self, data: Any) -> Any:
        """Return JSON data with serialization keys renamed to validation keys, and decimals as strings."""
        return self._adapted(self._adapter.core_schema, data) if self.needs_adapting else data

    def _adapted(self, node: Schema, data: Any) -> Any:
        node = self._inner(node)
        kind = node["type"]
        if kind == "decimal" and isinstance(data, Number):
            return data.text  # pydantic would read the number as a float
        if isinstance(data, list) and (items := node.get("items_schema")):
            each = chain(items, repeat(items[-1])) if isinstance(items, list) else repeat(items)
            return list(map(self._adapted, each, data))
        if isinstance(data, dict | list) and "choices" in node:
            return self._adapted(max(self._choices(node), key=partial(self._match_score, data)), data)
        if not isinstance(data, dict):
            return data
        if values := node.get("values_schema"):
            return {key: self._adapted(values, each) for key, each in data.items()}
        fields, result = _fields(node), dict(data)
        if id(node) in self._by_name:
            fields = [{**field, "validation_alias": None} for field in fields]
        claimed = {path[0] for field in fields for path in _paths(field)}
        for field in fields:
            name, schema, written = field["name"], field["schema"], _serialization_key(field)
            if path := next((path for path in _paths(field) if has_path(result, path)), None):
                put(result, path, self._adapted(schema, at_path(result, path)))
            elif written in data and (written not in claimed or written == name) and (path := _new_key(field)):
                put(result, path, self._adapted(schema, data[written] if written in claimed else result.pop(written)))
        return result

    @cached_property
    def _by_name(self) -> set[int]:
        """The `id()` of each schema node whose fields are validated by name, ignoring aliases."""
        return {id(self._inner(it)) for it in self.nodes if it.get("config", {}).get("validate_by_alias") is False}

    def _inner(self, node: Schema) -> Schema:
        """Skip the nodes that only wrap another one."""
        while node["type"] != "json":
            if node["type"] == "definition-ref":
                node = self._definitions[node["schema_ref"]]
            elif inner := node.get("schema") or node.get("json_schema") or node.get("lax_schema"):
                node = inner
            else:
                break
        return node

    def _choices(self, node: Schema) -> list[Schema]:
        choices = node["choices"].values() if isinstance(node["choices"], dict) else node["choices"]
        return [self._inner(each[0] if isinstance(each, tuple) else each) for each in choices]

    def _match_score(self, data: Any, node: Schema) -> float:
        """Score how well the data matches one member of a union. Higher is better."""
        if "choices" in node:
            return max(self._match_score(data, each) for each in self._choices(node))
        if isinstance(data, list) or not (fields := _fields(node)):
            return 0.5 if ("items_schema" if isinstance(data, list) else "values_schema") in node else 0.0
        score = 0.0
        for field in fields:
            keys = [key for key in (_serialization_key(field), *(path[0] for path in _paths(field))) if key in data]
            tags = self._inner(field["schema"]).get("expected")
            if keys and tags and not any(data[key] in tags for key in keys):
                return -1.0
            score += 1.0 if keys else -0.001
        return score


def _nodes(schema: Any) -> Iterator[Schema]:
    waiting, seen = [schema], set()
    while waiting:
        if isinstance(each := waiting.pop(), list | tuple):
            waiting += each
        elif isinstance(each, dict) and id(each) not in seen:
            seen.add(id(each))
            is_node = isinstance(each.get("type"), str)
            if is_node:
                yield each
            waiting += (it for key, it in each.items() if not (is_node and key in ("default", "metadata", "expected")))


def _fields(node: Schema) -> list[Schema]:
    fields = node["fields"] if node["type"] in ("model-fields", "typed-dict", "dataclass-args") else []
    return [{**field, "name": name} for name, field in fields.items()] if isinstance(fields, dict) else list(fields)


def _serialization_key(field: Schema) -> str:
    key: str = field.get("serialization_alias") or field["name"]
    return key


def _paths(field: Schema) -> list[list[Any]]:
    """Return the key paths of a field's validation alias, or its name as the only path if it has no such alias."""
    alias = field.get("validation_alias") or field["name"]
    return [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]


def _new_key(field: Schema) -> list[Any] | None:
    """Return the path to which a serialized field must move for pydantic to read it, or None if it can stay."""
    paths = _paths(field)
    return None if [_serialization_key(field)] in paths else min(paths, key=len)


def has_path(data: Any, path: Any) -> bool:
    """Return True if JSON data has a part at that path."""
    try:
        at_path(data, path)
    except (LookupError, TypeError):
        return False
    return True


def at_path(data: Any, path: Any) -> Any:
    """Return the part of JSON data at that path. Raises LookupError and TypeError."""
    for key in path:
        data = (data if isinstance(data, dict | list) else {})[key]
    return data


def put(data: Any, path: Any, value: Any) -> None:
    """Set the part of JSON data at that path, and create the objects and arrays that lead to it."""
    for key, following in zip(path, (*path[1:], None), strict=True):
        if not isinstance(data, list if isinstance(key, int) else dict):
            return
        if isinstance(key, int) and isinstance(data, list):
            data += [None] * (max(key + 1, -key) - len(data))
        if following is None:
            data[key] = value
        elif not has_path(data, [key]) or data[key] is None:
            data[key] = [] if isinstance(following, int) else {}
        data = data[key]


@lru_cache(maxsize=1024)
def adapter_of(kind: Any) -> Adapter:
    """Return the adapter of a class."""
    return Adapter(kind)


def decode_custom(kind: Any, data: Any) -> Any:
    """Decode the types that msgspec does not know."""
    if kind is object:
        return data
    if not is_custom(kind):
        return kind(decoding.convert(data, json_base(kind)))
    try:
        return adapter_of(kind).validate(data)
    except Rejected as problem:
        problem.path[:0] = [kind.__name__] * is_model(kind)
        raise ValueError(str(problem)) from None


def validator(annotation: Any) -> Callable[[Any], Any]:
    """Return a function that validates and decodes JSON data for an annotation with pydantic constraints."""
    pydantic, (base, metadata) = sys.modules["pydantic"], unwrap(annotation)
    binary = any(each in (bytes, bytearray) for each, _ in reachable(base))
    limits = [each for each in metadata if isinstance(each, msgspec.Meta)]
    if not (binary or limits) or any(type(each).__name__ == "EncodedBytes" for each in metadata):
        try:
            return Adapter(annotation).read
        except pydantic.PydanticUserError:  # it contains a class that only msgspec can read
            pass
    # Bytes travel in base64, which pydantic would take for the bytes themselves. So msgspec goes first, as
    # it does for limits of its own.
    prepare = _compile_parts(base, {}) or (lambda data: data)
    outer = get_origin(base) or base
    shallow = outer if outer in (bytes, list, set, frozenset, tuple, dict) else Any
    rules = pydantic.TypeAdapter(Annotated[(shallow, *metadata)] if metadata else Any)

    def validate(data: Any) -> Any:
        value = msgspec.json.decode(
            dump(prepare(data)), type=Annotated[(base, *limits)] if limits else base, dec_hook=decode_custom
        )
        try:
            return rules.validate_python(type(value)(**_arguments(value)) if is_pydantic_dataclass(outer) else value)
        except pydantic.ValidationError as problem:
            raise Rejected(problem) from None

    return validate


def _arguments(value: Any) -> dict[str, Any]:
    fields = type(value).__pydantic_fields__.items()
    given = ((info.alias or name, getattr(value, name)) for name, info in fields if info.init is not False)
    return {name: each for name, each in given if not is_field_info(each)}


def preparer(annotation: Any) -> Prepare | None:
    """Return a function that preprocesses JSON data for an annotation, or None if that is not needed.

    The function runs before msgspec decodes the data. It applies pydantic's constraints and aliases, and raises
    Rejected for invalid data.
    """
    return _compile(annotation, {}) if "pydantic" in sys.modules else None


def _compile(annotation: Any, classes: dict[Any, Prepare]) -> Prepare | None:
    base, metadata = unwrap(annotation)
    if is_constrained(base, metadata):
        validate = validator(annotation)
        return lambda data: read_exactly(dump(validate(data)))
    if is_custom(base):
        return adapter_of(base).adapted if adapter_of(base).needs_adapting else None
    return _compile_parts(base, classes)


def _compile_parts(base: Any, classes: dict[Any, Prepare]) -> Prepare | None:
    inside = list(reachable(base))[1:]
    if not any(is_constrained(*each) or (is_custom(each[0]) and adapter_of(each[0]).needs_adapting) for each in inside):
        return None
    if get_origin(base) in (Union, UnionType):
        return _compile_union(get_args(base), classes)
    if (fields := field_annotations(base)) is None:
        parts = [_compile(each, classes) for each in get_args(base) if each is not Ellipsis]
        return partial(_prepare_items, parts)
    if base not in classes:
        by_key: dict[str, Prepare | None] = {}
        tagged = getattr(getattr(base, "__struct_config__", None), "tag", None) is not None
        classes[base] = partial(_prepare_fields, by_key, tagged)  # first, since a class may contain itself
        by_key.update((key, _compile(each, classes)) for key, each in fields.items())
    return classes[base]


def _compile_union(members: tuple[Any, ...], classes: dict[Any, Prepare]) -> Prepare:
    """Return the function that prepares a union's JSON data, choosing the member by the data's shape.

    That works because msgspec allows only one object type and one array type in a union, apart from tagged structs.
    """
    shapes = [_shape(unwrap(each)[0]) for each in members]
    scalars = tuple(each for each, shape in zip(members, shapes, strict=True) if shape is None)
    constrained = any(is_constrained(*unwrap(each)) for each in scalars)
    check = validator(Union[scalars]) if constrained else None  # noqa: UP007 - a tuple of members
    containers = [
        (shape, getattr(each, "__struct_config__", None), _compile(each, classes))
        for each, shape in zip(members, shapes, strict=True)
        if shape in (dict, list)
    ]

    def prepare(data: Any) -> Any:
        for shape, config, member in containers:
            if isinstance(data, shape) and (len(containers) == 1 or _has_tag(data, config)):
                return member(data) if member else data
        return read_exactly(dump(check(data))) if check and data is not None else data

    return prepare


def _shape(base: Any) -> Any:
    """Return `dict`, `list` or `NoneType` if an annotation is encoded as a JSON object, array or null.

    Return None for any other annotation, such as a number or a string.
    """
    info = msgspec.inspect.type_info(base)
    if isinstance(info, msgspec.inspect.NoneType):
        return type(None)
    if isinstance(info, msgspec.inspect.CollectionType | msgspec.inspect.TupleType | msgspec.inspect.NamedTupleType):
        return list
    if isinstance(info, msgspec.inspect.DictType) or hasattr(info, "fields") or is_model(base):
        return list if getattr(info, "array_like", False) else dict
    return None


def _has_tag(data: Any, config: Any) -> bool:
    if config is None or config.tag is None:
        return True
    return bool([data.get(config.tag_field)] == [config.tag] if isinstance(data, dict) else data[:1] == [config.tag])


def _prepare_items(parts: list[Prepare | None], data: Any) -> Any:
    if isinstance(data, dict):
        return {_prepare_key(parts[0], key): _prepare_at(key, parts[-1], each) for key, each in data.items()}
    if isinstance(data, list):
        return list(map(_prepare_at, range(len(data)), chain(parts, repeat(parts[-1])), data))
    return data


def _prepare_key(prepare: Prepare | None, key: str) -> str:
    prepared = _prepare_at(key, prepare, key)
    return prepared if isinstance(prepared, str) else dump(prepared).decode()


def _prepare_fields(by_key: dict[str, Prepare | None], tagged: bool, data: Any) -> Any:
    if isinstance(data, list):
        return _prepare_items([*[None] * tagged, *by_key.values(), None], data)
    if isinstance(data, dict):
        return {key: _prepare_at(key, by_key.get(key), each) for key, each in data.items()}
    return data


def _prepare_at(key: object, prepare: Prepare | None, data: Any) -> Any:
    try:
        return prepare(data) if prepare else data
    except Rejected as problem:
        problem.path.insert(0, key)
        raise
