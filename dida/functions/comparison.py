"""Compares a value with what its receiver would decode, field by field. It does not rely on the `__eq__` of classes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from datetime import UTC, datetime, time
from functools import lru_cache
from types import UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin

from dida.functions.annotations import annotation_of, fields_of, is_model, reachable, unwrap
from dida.functions.columns import are_identical, are_mixed
from dida.functions.json_text import SCALARS, builtin, dump, is_plain
from dida.functions.leaves import JSON_LEAVES, is_leaf, zone_name

MIN_ITEMS_FOR_COLUMNS = 10
"""The minimum length of a container for which the fast comparison `are_identical` is tried first."""
MAX_NESTED_TRIES = 2
"""How often `are_identical` may fail on the way to a part. Each try can read everything below it."""
_SEQUENCES = (list, tuple, deque)
_BINARY = (bytes, bytearray, memoryview)
_JSON_TYPES = (str, int, float, list, dict)
_MISSING = object()
_Place = tuple[Any, str]
"""Says where to find the type annotation for a part of a value.

For a field, this is (record class, field name). Outside of any record, it is (the whole value's annotation, "").
"""
_Path = tuple[Any, Any, Any] | None
"""The location of a part within a value, as a linked list. None stands for the whole value.

Each entry is (parent's path, parent as received, key). The key is a field name, or a list that holds a dict key or an
index.
"""
_Parts = Iterable[tuple[Any, Any, Any]]
_Pair = tuple[_Path, _Place, Any, Any]
"""One part of a value to compare: (its path, where it is annotated, the part as sent, the part as received)."""


class Difference(NamedTuple):
    """A part of a value that would not arrive as it was sent. `path` is empty for the whole value."""

    path: str
    sent: Any
    received: Any
    is_computed: bool = False
    """True if the part is, or is inside, a field with `init=False`."""
    is_omitted: bool = False
    """True if the part is, or is inside, a pydantic field that would arrive unset, and so with its default."""

    @property
    def is_adjustment(self) -> bool:
        """True if the part would keep its type but change its value, as by rounding.

        Containers and omitted fields do not count.
        """
        is_container = isinstance(self.sent, (Mapping, *_SEQUENCES, set, frozenset))
        return type(self.sent) is type(self.received) and not (is_container or self.is_omitted)

    @property
    def is_base64(self) -> bool:
        """True if bytes would arrive as text."""
        return isinstance(self.sent, _BINARY) and isinstance(self.received, str)

    @property
    def is_time_zone(self) -> bool:
        """True if only the name of a time zone would be lost."""
        if isinstance(self.sent, time) and isinstance(self.received, time):
            return self.sent == self.received
        are_times = isinstance(self.sent, datetime) and isinstance(self.received, datetime)
        return are_times and _same_time(self.sent, self.received)


def differences(
    sent: Any, received: Any, annotation: Any, classes: Container[type], keeps_zones: bool = False
) -> Iterator[Difference]:
    """Yield the parts of a value that differ between what was sent and what would be received.

    `classes` are the record classes in the annotation. An instance of one of them must not turn into an unrelated
    class.

    Fields that are `Field.local` are skipped. A value and its JSON form, such as a UUID and its string, normally count
    as the same. Set `keeps_zones` if the names of time zones reach the receiver beside the JSON.
    """
    is_unchanged = _is_unchanged_but_for_zone if keeps_zones else _is_unchanged
    # One iterator for each level, since an entry for each item of a long list would keep the garbage collector busy.
    # Each level also has the number of times that `are_identical` has failed above it.
    levels: list[tuple[Iterator[_Pair], int]] = [(iter([(None, (annotation, ""), sent, received)]), 0)]
    while levels:
        pairs, tries = levels[-1]
        pair = next(pairs, None)
        if pair is None:
            levels.pop()
            continue

        path, place, sent, received = pair
        if type(sent) is type(received) and type(sent) in SCALARS:
            same = sent == received
        elif type(sent) is not type(received) and _is_other_member(place, sent, received):
            same = False
        elif tries < MAX_NESTED_TRIES and _is_long(sent) and are_identical(sent, received, is_unchanged):
            continue
        elif (parts := _parts(sent, received, place, classes)) is not None:
            if _is_long(sent):
                tries += 1
            levels.append((_parts_to_compare(parts, path, place, received, is_unchanged), tries))
            continue
        else:
            same = _same_leaf(builtin(sent), received) or (keeps_zones and _is_same_in_named_zone(sent, received))
        if not same:
            yield _difference(path, sent, received)


def _is_long(value: Any) -> bool:
    return type(value) in (list, tuple, dict) and len(value) >= MIN_ITEMS_FOR_COLUMNS


def _parts_to_compare(
    parts: _Parts, path: _Path, place: _Place, owner: Any, is_unchanged: Callable[[Any, Any], bool]
) -> Iterator[_Pair]:
    """Yield the parts of a container or record that need a closer comparison, skipping the plainly unchanged ones."""
    for key, sent, received in parts:
        kind = type(sent)
        if kind is type(received):
            is_same = sent == received if kind in JSON_LEAVES else is_unchanged(sent, received)
            if is_same:
                continue
        inner = (type(owner), key) if isinstance(key, str) else place
        yield (path, owner, key), inner, sent, received


def _is_unchanged(sent: Any, received: Any) -> bool:
    """Return True if two values of the same class are equal scalars, or equal lists of JSON scalars.

    False only means that they need a closer comparison.
    """
    kind = type(sent)
    if kind is list:
        return JSON_LEAVES.issuperset(map(type, sent + received)) and bool(sent == received)
    if not is_leaf(kind) or (isinstance(sent, (datetime, time)) and _has_zone_rules(sent)):
        return False
    return is_plain(sent, received)


def _is_unchanged_but_for_zone(sent: Any, received: Any) -> bool:
    return _is_same_in_named_zone(sent, received) or _is_unchanged(sent, received)


def _is_same_in_named_zone(sent: Any, received: Any) -> bool:
    """Return True if a time in a named zone would arrive as the same moment."""
    are_times = isinstance(sent, datetime) and isinstance(received, datetime)
    return are_times and bool(zone_name(sent)) and _same_time(sent, received)


def _parts(sent: Any, received: Any, place: _Place, classes: Container[type]) -> _Parts | None:
    """Pair up the parts of two containers or records, as (key, sent part, received part).

    The key is a field name, or a list that holds a dict key or an index. Return None if the two values must be compared
    as a whole.
    """
    if fields_of(type(sent)) is not None:
        if fields_of(type(received)) is None:
            return []  # an untyped receiver gets the record's JSON form
        compared = _compared(sent.__class__, received.__class__)
        parts = [
            (name, mine, getattr(received, name, None))
            for name in compared
            if (mine := getattr(sent, name, _MISSING)) is not _MISSING
        ]
        if type(sent) is not type(received) and not _are_related(type(sent), type(received)):
            names = [name for name, _, _ in parts]
            dropped = {each.name for each in fields_of(type(sent)) or () if not each.local} - set(names)
            if any(each in classes for each in type(sent).__mro__) or (dropped and names != compared):
                return None  # a class with the same fields may stand in, but not one whose values would be lost
        if (extra := getattr(received, "__pydantic_extra__", None)) is not None and is_model(type(sent)):
            parts += [(key, each, extra.get(key)) for key, each in (sent.__pydantic_extra__ or {}).items()]
        return parts
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        if all(key in sent for key in received) and (len(sent) == len(received) or _drops_keys(place)):
            return [([key], sent[key], each) for key, each in received.items()]
        if len(sent) == len(received) and all(map(_same_key, sent, received)):
            return [([key], sent[key], each) for key, each in zip(sent, received.values(), strict=True)]
    if isinstance(sent, _SEQUENCES) and isinstance(received, _SEQUENCES) and len(sent) == len(received):
        return (([index], mine, theirs) for index, (mine, theirs) in enumerate(zip(sent, received, strict=True)))
    return None


@lru_cache(maxsize=1024)
def _compared(sent: Any, received: Any) -> list[str]:
    fields = fields_of(received) or ()
    local = {each.name for each in (*fields, *(fields_of(sent) or ())) if each.local}
    return [each.name for each in fields if each.name not in local]


def _declared(place: _Place) -> list[Any]:
    """Return the annotation that `place` identifies and those nested in it, or [] if it cannot be resolved."""
    try:
        return _declared_at(*place)
    except (NameError, KeyError, TypeError):  # a class in a function, an extra field, or unhashable metadata
        return []


@lru_cache(maxsize=1024)
def _declared_at(owner: Any, name: str) -> list[Any]:
    return [base for base, _ in reachable(annotation_of(owner, name) if name else owner)]


def _is_other_member(place: _Place, sent: Any, received: Any) -> bool:
    """Return True if a value would arrive as a different type of its union annotation, and would not be equal."""
    for union in _declared(place):
        if get_origin(union) in (Union, UnionType):
            members = [get_origin(base) or base for base, _ in map(unwrap, get_args(union))]
            if type(sent) in members and type(received) in members:
                return bool(sent != received)
    return False


def _drops_keys(place: _Place) -> bool:
    """Return True if the annotation at `place` includes a TypedDict, which drops the keys that it does not declare."""
    return any(hasattr(get_origin(each) or each, "__required_keys__") for each in _declared(place))


def identical(first: Any, second: Any) -> bool:
    """Return True if two values are equal, and so are the types of all their parts."""
    if type(first) is not type(second):
        return False
    if (fields := fields_of(type(first))) is not None:
        return all(identical(getattr(first, it.name, None), getattr(second, it.name, None)) for it in fields)
    if isinstance(first, Mapping):
        return identical(list(first.items()), list(second.items()))
    if isinstance(first, _SEQUENCES):
        return len(first) == len(second) and all(map(identical, first, second))
    return _same_leaf(first, second)


def _are_related(sent: type, received: type) -> bool:
    generic = getattr(received, "__pydantic_generic_metadata__", {}).get("origin")
    return issubclass(sent, generic or received)


def _same_key(sent: Any, received: Any) -> bool:
    """Return True if two dict keys are equal, or if only one is a string, since JSON turns keys into strings."""
    return isinstance(sent, str) != isinstance(received, str) or bool(sent == received)


def _same_leaf(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime):
        return _same_time(sent, received) and not _has_zone_rules(sent)
    if isinstance(sent, time) and _has_zone_rules(sent):
        return False
    if isinstance(sent, _BINARY) != isinstance(received, _BINARY):
        return False
    if fields_of(type(sent)) is not None:
        return False
    if isinstance(sent, set | frozenset) and isinstance(received, (*_SEQUENCES, set, frozenset)):
        return sent == received or _same_members(sent, received)
    if type(sent) in (*_JSON_TYPES, tuple) and not isinstance(received, (*_JSON_TYPES, tuple, type(None))):
        return True  # the sender has given the JSON form, such as a dict for a model or a string for a UUID
    if isinstance(received, _JSON_TYPES) and not isinstance(sent, (*_JSON_TYPES, tuple, type(None))):
        return True  # an untyped receiver gets the JSON form
    try:
        has_equality = sent is None or any("__eq__" in vars(each) for each in type(sent).__mro__[:-1])
        return not has_equality or bool(sent == received) or bool(sent != sent and received != received)
    except Exception:  # noqa: BLE001 - an array, for example, cannot say whether it is equal
        return True


def _same_members(sent: Collection[Any], received: Collection[Any]) -> bool:
    try:
        return sorted(map(dump, sent)) == sorted(map(dump, received))
    except TypeError:  # only pydantic can write them
        return len(sent) == len(received)


def _same_time(sent: datetime, received: datetime) -> bool:
    if sent.utcoffset() is None or received.utcoffset() is None:
        return sent == received
    origin = datetime(2000, 1, 1, tzinfo=UTC)  # `==` is always false for a time that daylight saving repeats
    return sent - origin == received - origin


def _has_zone_rules(moment: datetime | time) -> bool:
    """Return True for a time in a zone whose offset changes."""
    return moment.tzinfo is not None and moment.tzinfo.utcoffset(None) is None


def _difference(path: _Path, sent: Any, received: Any) -> Difference:
    text = ""
    is_computed = is_omitted = False
    while path is not None:
        path, owner, key = path
        if isinstance(key, str):
            text = f".{key}{text}"
            is_computed |= any(each.computed for each in fields_of(type(owner)) or () if each.name == key)
            is_omitted |= is_model(type(owner)) and key not in owner.model_fields_set
        else:
            text = f"{key!r}{text}"
    return Difference(text.removeprefix("."), sent, received, is_computed, is_omitted)


def records_in(value: Any) -> Iterator[Any]:
    """Yield the outermost dataclass-like instances in a value, and the mappings whose keys have mixed types."""
    waiting = [value]
    while waiting:
        if type(value := waiting.pop()) in SCALARS:
            continue
        if fields_of(type(value)) is not None:
            yield value
        elif isinstance(value, (Mapping, *_SEQUENCES, set, frozenset)):
            waiting += value.values() if isinstance(value, Mapping) else value
            if isinstance(value, Mapping) and are_mixed(value):
                yield value
