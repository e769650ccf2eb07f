"""Writes any value as JSON, the same in every process, and reads JSON without losing digits."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import lru_cache, partial
from itertools import accumulate, repeat
from math import isfinite
from pathlib import PurePath
from typing import Any

import msgspec

from dida.base.scalars import as_base_type, scalar_base
from dida.errors import InvalidValue
from dida.functions.annotations import is_model, type_name

MAX_DEPTH = 800
"""The maximum nesting depth of JSON arrays and objects. Python's recursion limit leaves room for little more."""
TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep: flatten it"
BINARY_FIELD = (
    ': pydantic writes a field of bytes as text, unless its model has ConfigDict(ser_json_bytes="base64",'
    ' val_json_bytes="base64")'
)
NO_ARRAYS = "has no JSON form: send it as bytes or a dida.Blob"
MASK = "**********"
"""The text that pydantic writes in place of a secret."""
SCALARS = frozenset({str, int, bool, type(None)})
"""The scalar types whose values a JSON round trip does not change."""
MIN_CHARACTERS_FOR_COLUMNS = 1000
"""The minimum length of a JSON text for which the fast check `is_written_as_is` is tried first."""

Writer = Callable[[Any], bytes]

_SQUARE = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES = bytes(set(range(256)) - set(b'[]{}"'))


class Number(float):
    """A float that remembers its original digits and is written back with them, since a `Decimal` may need them all."""

    def __init__(self, text: str) -> None:
        self.text = text


read_exactly = msgspec.json.Decoder(float_hook=Number).decode
"""Parse JSON, with a `Number` for each float."""


def with_floats(settings: Any, but: str) -> Any:
    """Return a copy of a dict with each top-level `Number` converted to a plain float, as typed fields require.

    The value under the key `but` is not converted. If `settings` is not a dict, it is returned unchanged.
    """
    if not isinstance(settings, dict):
        return settings
    return {key: float(each) if isinstance(each, Number) and key != but else each for key, each in settings.items()}


def read_float(text: str) -> float:
    """Parse a TOML float. Return a `Number`, which retains its digits, unless it is `inf` or `nan`."""
    digits = text.replace("_", "").removeprefix("+")
    return Number(digits) if digits[-1].isdigit() else float(text)


def is_too_deep(text: str) -> bool:
    """Return True if a JSON text has more than MAX_DEPTH levels."""
    if len(text) <= MAX_DEPTH or text.count("[") + text.count("{") <= MAX_DEPTH:
        return False
    unescaped = text.encode(errors="replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    brackets = b"".join(unescaped.translate(_SQUARE, _OTHER_BYTES).replace(b'""', b"").split(b'"')[::2])
    for removed in range(1, 5):  # most long texts are shallow, and each pass removes one level
        if len(brackets := brackets.replace(b"[]", b"")) // 2 + removed <= MAX_DEPTH:
            return False
    return max(accumulate(1 if each == ord("[") else -1 for each in brackets)) + removed > MAX_DEPTH


def to_json(value: Any, what: str, write: Writer | None = None) -> str:
    """Return a value as JSON. Sets are sorted, because their order differs from process to process."""
    try:
        text = (write or dump)(value).decode()
        if is_too_deep(text):
            raise RecursionError
        may_need_walk = "[" in text or "null" in text or MASK in text
        if may_need_walk and len(text) >= MIN_CHARACTERS_FOR_COLUMNS:
            from dida.functions.columns import is_written_as_is  # a sender of small values never loads it

            may_need_walk = not is_written_as_is(value)
        if may_need_walk:
            data = json.loads(text)
            if not is_plain(value, data) and _sort_sets(value, data):
                return dump(data).decode()
        return text
    except RecursionError:
        raise InvalidValue(f"cannot encode {what}: it contains itself, or {TOO_DEEP}") from None
    except (TypeError, ValueError, msgspec.EncodeError) as problem:
        advice = BINARY_FIELD if "invalid utf-8" in str(problem) else ""
        raise InvalidValue(f"cannot encode {what}: {problem}{advice}") from None


def is_plain(value: Any, data: Any) -> bool:
    """Return True if a value is made of JSON's own types alone. `data` is what its JSON text reads as."""
    try:
        return type(value) is type(data) and bool(value == data)
    except Exception:  # noqa: BLE001 - an __eq__ is the user's code
        return False


def unsupported(kind: Any) -> str:
    """Return the error message for a type that has no JSON form, with advice on what to send instead."""
    if hasattr(kind, "__await__"):
        return f"{type_name(kind)} has no JSON form: put await before the call"
    if hasattr(kind, "read") and hasattr(kind, "seek"):
        return f"{type_name(kind)} has no JSON form: store the file with blobs.put, and pass the dida.Blob"
    if hasattr(kind, "__array__") or hasattr(kind, "__dataframe__"):
        small = ", or call its tolist() if it is small" * hasattr(kind, "tolist")
        return f"{type_name(kind)} {NO_ARRAYS}, as from numpy.save or to_parquet{small}"
    advice = "call its tolist()" if hasattr(kind, "tolist") else ""
    return f"{type_name(kind)} has no JSON form: " + (
        advice or "use a dataclass, an attrs class, a pydantic model or a built-in type"
    )


def json_base(kind: Any) -> type:
    """Return the built-in type that represents a path class, or a subclass of a scalar type, in JSON.

    Raises TypeError for any other class.
    """
    base = str if isinstance(kind, type) and issubclass(kind, PurePath) else scalar_base(kind)
    if base is None:
        raise TypeError(unsupported(kind))
    return base


def builtin(value: Any) -> Any:
    """Return the Python equivalent of a NumPy scalar, and any other value as it is."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic):
        return value
    if isinstance(value, numpy.datetime64 | numpy.timedelta64) and isinstance(value.item(), int):
        coarse = value.astype(f"{type(value).__name__}[us]")  # finer units would become a bare number
        return coarse.item() if coarse == value and not isinstance(coarse.item(), int) else value
    return value.item()


def model_data(model: Any, **options: bool) -> Any:
    """Return the JSON data of a Pydantic model. The options are those of `model_dump`."""
    return model.model_dump(mode="json", by_alias=True, round_trip=True, **options)


def writer(data_of_model: Callable[[Any], Any]) -> Writer:
    """Return an encoder like `dump` that uses `data_of_model` to convert Pydantic models."""
    return msgspec.json.Encoder(enc_hook=partial(_convert, data_of_model)).encode


def _convert(data_of_model: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, Number):
        return msgspec.Raw(value.text)
    if is_model(type(value)):
        return data_of_model(value)
    if type(plain := builtin(value)) is not type(value):
        return plain
    if hasattr(value, "__get_pydantic_core_schema__"):  # a URL or a secret, for example
        return sys.modules["pydantic"].TypeAdapter(type(value)).dump_python(value, mode="json")
    if isinstance(value, PurePath):
        return str(value)
    if scalar_base(type(value)):
        return as_base_type(value)
    raise TypeError(unsupported(type(value)))


dump = writer(model_data)
"""Return a value as JSON bytes, without sorting or checking anything."""


def _sort_sets(value: Any, data: Any) -> bool:
    """Sort, in place, the lists in a value's JSON `data` that came from sets. Return True if there are any.

    Raises ValueError if the JSON has lost a NaN, an infinity or a secret.
    """
    values, forms = [value], [data]  # a stack of pairs would keep the garbage collector busy
    sets = []
    while values:
        value, data = values.pop(), forms.pop()
        if type(value) not in (dict, list, float) and is_model(type(value)) and value.__pydantic_root_model__:
            values.append(value.root)
            forms.append(data)
        elif isinstance(data, (list, dict)):
            for member, form in _members(value, data):
                kind = type(member)
                if kind in SCALARS or (kind is list and SCALARS.issuperset(map(type, member))):
                    continue
                if form is None or isinstance(form, (list, dict)) or form == MASK:
                    values.append(member)
                    forms.append(form)
            if isinstance(data, list) and isinstance(value, set | frozenset):
                sets.append(data)
        elif data is None and isinstance(number := builtin(value), float) and not isfinite(number):
            raise ValueError(f"{number} has no JSON form: use None or a string")
        elif data == MASK and hasattr(value, "get_secret_value"):
            raise ValueError(f"a {type(value).__name__} would become asterisks: pass its get_secret_value()")
    for members in reversed(sets):  # inner ones first
        members.sort(key=msgspec.json.encode)
        with suppress(TypeError):  # not all members can be compared
            members[:] = sorted(members)
    return bool(sets)


def _members(value: Any, data: list[Any] | dict[str, Any]) -> Iterable[tuple[Any, Any]]:
    """Pair the members of a container or an object with their JSON forms."""
    if isinstance(data, list):
        if isinstance(value, msgspec.Struct):
            return zip(msgspec.structs.astuple(value), data[value.__struct_config__.tag is not None :], strict=False)
        return zip(value, data, strict=False) if isinstance(value, Collection) else ()
    if isinstance(value, dict):
        return zip(value.values(), data.values(), strict=False)
    kind: Any = type(value)
    names = _names_by_key(kind)
    attributes = map(names.get, data, data) if names else data
    return zip(map(getattr, repeat(value), attributes, repeat(None)), data.values(), strict=False)


@lru_cache(maxsize=1024)
def _names_by_key(kind: Any) -> dict[str, str]:
    """Map JSON keys to field names, for a msgspec struct or pydantic model that may rename its fields."""
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    if is_model(kind):
        return {field.serialization_alias: name for name, field in kind.model_fields.items()}
    return {}
