"""Stores the defaults of decoded dataclasses on their instances.

msgspec leaves a dataclass's defaults on its class when it decodes, and then omits them when it encodes.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from dida.functions.annotations import fields_of
from dida.functions.leaves import JSON_LEAVES
from dida.functions.pydantic_types import is_custom

_MISSING = object()


def with_defaults(root: Any) -> Any:
    """Copy the class-level defaults of the dataclasses in a value onto their instances, and return the value.

    Pydantic models are not searched. Instances of the same class, such as the items of a list, are handled together.
    The class is then examined only once for all of them.
    """
    columns = [[root]]
    seen: dict[int, Any] = {}  # a __post_init__ may have linked records in a cycle
    while columns:
        column = columns.pop()
        for kind in set(map(type, column)) - JSON_LEAVES:
            parts: list[Any] = [part for part in column if type(part) is kind]
            if issubclass(kind, dict):
                columns.append([member for part in parts for member in part.values()])
            elif issubclass(kind, (list, tuple, set, frozenset)):
                columns.append(list(chain.from_iterable(parts)))
            elif fields_of(kind) and not is_custom(kind):
                records = {id(part): part for part in parts if id(part) not in seen}
                if records:
                    seen.update(records)
                    columns += _complete(kind, list(records.values()))
    return root


def _complete(kind: type, records: list[Any]) -> Iterator[list[Any]]:
    """Copy the defaults onto instances of one class. For each field, yield the list of its values in all of them."""
    namespaces = []
    if hasattr(kind, "__dataclass_fields__") and hasattr(records[0], "__dict__"):
        namespaces = [record.__dict__ for record in records]

    for field in fields_of(kind) or ():
        name = field.name
        column = [getattr(record, name, _MISSING) for record in records]
        for namespace, member in zip(namespaces, column, strict=False):
            if member is not _MISSING:
                namespace[name] = member
        yield column
