"""Joins the inputs of sends with the option `batch`. Their last argument is a list of items.

The arguments stay JSON, since the scheduler lacks their classes. Each has a node in both descriptions of the call's
shape, and the node of a list has a node for each item, so the shapes are joined like the items.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import DecodeError, Raw, json
from msgspec.structs import replace

from dida.blobs.references import value_reference
from dida.errors import BadRequest
from dida.protocols.wire.runs import MAX_SHAPE, Input
from dida.protocols.wire.shapes import MAX_KINDS_BYTES, MAX_UNSET_BYTES, Shape, pack_description, unpack_description

MAX_BATCH_BYTES = 128 * 1024
"""The size of its input at which a batch takes no more items. Each send stores the whole input again."""
MAX_UNPACKED_DESCRIPTION_BYTES = 2**20
"""The size of a shape's uncompressed description from which a batch takes no more items."""
_NO_LIST = "batch needs a list as the last argument"
_AMBIGUOUS = 'with batch, an array that ends in an array is ambiguous: name the arguments, as in {"events": [...]}'
_EMPTY = Raw(b"0")
"""The node of a value about which a description says nothing."""

_read_array = json.Decoder(list[Raw]).decode
_read_object = json.Decoder(dict[str, Raw]).decode
_read_shape = json.Decoder(Shape).decode

_Nodes = dict[str, Raw]
"""The nodes of one description, by argument, in the order in which the sender wrote the arguments."""


class BatchInput(NamedTuple):
    """The input of a batch, split into its arguments. Those without a name have their position as one."""

    whole: Input
    layout: str
    """What the input's text is: an `object` or an `array` of the arguments, or the only argument, a `list`."""
    others: dict[str, Raw]
    last: str
    items: list[Raw]

    def is_full(self, limit: int) -> bool:
        """Return True if no further item fits. `limit` is the option `batch`."""
        return len(self.items) >= limit or len(self.whole.text.encode()) >= MAX_BATCH_BYTES


def split(input: Input) -> BatchInput | None:
    """Split an input, or return None if it is in the blob store. Raises BadRequest if it cannot be batched."""
    text, form = input.text, input.form
    if value_reference(text):
        return None
    try:
        if form in ("named", "kwargs") or (not form and text.lstrip().startswith("{")):
            layout, arguments = "object", _read_object(text)
        elif form == "args":
            layout, arguments = "array", {str(at): each for at, each in enumerate(_read_array(text))}
        elif form.startswith("text"):
            raise BadRequest(_NO_LIST)
        else:
            layout, arguments = "list", {"0": Raw(text.encode())}
        last, listed = arguments.popitem()
        if layout == "object" and not bytes(listed).startswith(b"["):
            raise BadRequest(f"{_NO_LIST}, which is {last[:60]!r} here: put the list last")
        items = _read_array(listed)
    except (DecodeError, RecursionError, KeyError):
        raise BadRequest(_NO_LIST) from None

    if layout == "list" and not form and items and bytes(items[-1]).startswith(b"["):
        raise BadRequest(_AMBIGUOUS)
    return BatchInput(input, layout, arguments, last, items)


def join(old: BatchInput, new: BatchInput, limit: int) -> BatchInput | None:
    """Return the input with the items of both, or None if their other arguments differ or the items do not fit."""
    if (old.layout, old.others, old.last) != (new.layout, new.others, new.last):
        return None
    items = old.items + new.items
    if len(items) > limit:
        return None

    layouts = {"object": {**old.others, old.last: items}, "array": [*old.others.values(), items], "list": items}
    text = json.encode(layouts[old.layout])
    shape = _joined_shape(old, new) if len(text) <= MAX_BATCH_BYTES else None
    if shape is None:
        return None
    return old._replace(whole=Input(text.decode(), old.whole.form, shape), items=items)


def _joined_shape(old: BatchInput, new: BatchInput) -> str | None:
    """Return the shape of two joined inputs, or None if there is none that describes both."""
    try:
        first, second = (_read_shape(each.whole.shape or "[0]") for each in (old, new))
        if not (first.unset or first.kinds or second.unset or second.kinds):
            return old.whole.shape
        unset = _joined_description(old, new, _nodes(old, first, first.unset), _nodes(new, second, second.unset))
        kinds = _joined_description(old, new, _nodes(old, first, first.kinds), _nodes(new, second, second.kinds))
    except (ValueError, DecodeError, RecursionError):
        return None
    shape = json.encode(replace(first, unset=unset, kinds=kinds))
    fits = len(unset) <= MAX_UNSET_BYTES and len(kinds) <= MAX_KINDS_BYTES and len(shape) <= MAX_SHAPE
    return shape.decode() if fits else None


def _nodes(input: BatchInput, shape: Shape, description: str) -> _Nodes:
    """Return the nodes of one of a shape's descriptions. Raises ValueError unless it has one for each argument."""
    names = [*input.others, input.last]
    if shape.positional + len(shape.keywords) != len(names) or (input.layout == "object" and not input.whole.form):
        raise ValueError("the shape does not describe the single arguments")
    if set(shape.keywords) == set(names[shape.positional :]):
        names[shape.positional :] = shape.keywords
    if not description:
        return dict.fromkeys(names, _EMPTY)
    return dict(zip(names, _read_array(unpack_description(description, MAX_UNPACKED_DESCRIPTION_BYTES)), strict=True))


def _joined_description(old: BatchInput, new: BatchInput, first: _Nodes, second: _Nodes) -> str:
    """Return one description of two joined inputs. Raises ValueError if it differs for their other arguments."""
    if any(first[name] != second[name] for name in old.others):
        raise ValueError("the other arguments have different shapes")
    if all(node == _EMPTY for node in (*first.values(), *second.values())):
        return ""
    items = _item_nodes(first[old.last], len(old.items)) + _item_nodes(second[new.last], len(new.items))
    return pack_description([items if name == old.last else node for name, node in first.items()])


def _item_nodes(node: Raw, count: int) -> list[Raw]:
    nodes = [_EMPTY] * count if node == _EMPTY else _read_array(node)
    if len(nodes) != count:
        raise ValueError("the description does not match the items")
    return nodes
