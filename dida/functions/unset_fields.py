"""Carries the unset fields of Pydantic models, since their JSON has every field.

The description is a tree that mirrors the value. A container is a list with a node for each item, and a record is an
object with a node for each field, in which an unset field has the suffix `?`. A part without unset fields is 0. The
keys of dictionaries are left out, because they may be sensitive, so a model's extra fields are a list under `*`.
"""

from __future__ import annotations

import sys
import zlib
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from dida.errors import InvalidValue
from dida.functions.annotations import fields_of, is_model
from dida.functions.comparison import records_in
from dida.functions.json_text import SCALARS, to_json

MAX_BYTES = 32 * 1024
"""The longest description after compression. It shares a line with the input."""
TOO_MANY = "too many"
"""Stands for a longer description. The sender cannot refuse it, since a project with older defaults needs none."""
_UNSET = "?"
_EXTRA = "*"


def describe_unset(value: Any) -> str:
    """Return a text that says which fields of the models in a value are unset. It is empty if none are."""
    if "pydantic" not in sys.modules:
        return ""
    try:
        tree = _tree_of(value)
    except RecursionError:
        return TOO_MANY
    if not tree:
        return ""
    text = b64encode(zlib.compress(msgspec.json.encode(tree))).decode()
    return text if len(text) <= MAX_BYTES else TOO_MANY


def restore_unset(value: Any, description: str) -> None:
    """Mark those fields in a decoded value as unset that its sender had not set. Raises InvalidValue."""
    if description == TOO_MANY:
        raise InvalidValue(
            "the arguments have too many Pydantic models to say which of their fields are unset:"
            " send them in smaller batches, or send model_dump(exclude_unset=True) of each"
        )
    try:
        waiting = [(value, msgspec.json.decode(zlib.decompress(b64decode(description))))]
    except (ValueError, zlib.error, msgspec.DecodeError) as problem:
        raise InvalidValue(f"invalid shape of the call: {problem}") from None

    while waiting:
        part, node = waiting.pop()
        if isinstance(node, list):
            waiting += zip(_items_of(part), node, strict=False)
        elif isinstance(node, dict):
            for field in fields_of(type(part)) or ():
                key = field.name
                if key + _UNSET in node:
                    key += _UNSET
                    getattr(part, "model_fields_set", set()).discard(field.name)
                waiting.append((getattr(part, field.name, None), node.get(key)))
            if _EXTRA in node:
                waiting.append((getattr(part, "model_extra", None), node[_EXTRA]))


def in_received_order(sent: Any, received: Any) -> Any:
    """Return a sent value with its items where the receiver has them, since a description goes by position.

    Raises InvalidValue if an item has no JSON form.
    """
    if isinstance(sent, Mapping) and isinstance(received, Mapping) and received.keys() <= sent.keys():
        return {key: in_received_order(sent[key], item) for key, item in received.items()}
    if not (isinstance(sent, list | tuple | deque) and isinstance(received, list | tuple | deque)):
        return sent

    sent_by_text: dict[str, deque[Any]] = {}
    for item in sent:
        sent_by_text.setdefault(to_json(item, "an item"), deque()).append(item)

    ordered = []
    for item in received:
        matches = sent_by_text.get(to_json(item, "an item"))
        if not matches:  # the items themselves have changed, so only their positions can pair them
            return list(map(in_received_order, sent, received))
        ordered.append(matches.popleft())
    return ordered


def unset_advice(value: Any) -> str:
    """Return what to do if a model in a refused value is valid only without its unset fields, or an empty string."""
    for record in records_in(value):
        if is_model(type(record)) and _is_valid(record, exclude_unset=True) and not _is_valid(record):
            return (
                f"the unset fields of {type(record).__name__} are sent with their defaults, which it refuses:"
                " let it accept them, or send model_dump(exclude_unset=True) to a parameter that takes a dict"
            )
    return ""


def _is_valid(model: Any, exclude_unset: bool = False) -> bool:
    try:
        text = model.model_dump_json(by_alias=True, round_trip=True, exclude_unset=exclude_unset, warnings=False)
        model.model_validate_json(text)
    except Exception:  # noqa: BLE001 - a validator is the user's code
        return False
    return True


def _tree_of(value: Any) -> Any:
    if type(value) in SCALARS:
        return 0
    fields = fields_of(type(value))
    if fields is None:
        items = list(map(_tree_of, _items_of(value)))
        return items if any(items) else 0

    node = {}
    for field in fields:
        if field.local:
            continue
        inner = _tree_of(getattr(value, field.name, None))
        if is_model(type(value)) and field.name not in value.model_fields_set:
            node[field.name + _UNSET] = inner
        elif inner:
            node[field.name] = inner
    if is_model(type(value)) and (extra := _tree_of(value.model_extra)):
        node[_EXTRA] = extra
    return node or 0


def _items_of(value: Any) -> Iterable[Any]:
    """Return the items of a container, in an order that is the same for its sender and its receiver."""
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    return value if isinstance(value, list | tuple | deque) else ()
