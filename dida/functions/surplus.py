"""Finds out whether a JSON array or object has more items than a function has parameters, without reading the rest."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import msgspec


def has_surplus(text: str, names: tuple[str, ...], positional: int) -> bool:
    """Return True if a JSON array or object has more items than a function's parameters can take.

    That is an array with more than `positional` items, or an object with a key that is not in `names`.
    """
    is_array = text.lstrip().startswith("[")
    try:
        _decoder(names[:positional] if is_array else names, is_array).decode(text)
    except msgspec.ValidationError:
        return True
    except (msgspec.DecodeError, RecursionError):
        return False
    return False


@lru_cache(maxsize=256)
def _decoder(names: tuple[str, ...], is_array: bool) -> msgspec.json.Decoder[Any]:
    renamed = {f"field{number}": name for number, name in enumerate(names)}
    fields = [(field, msgspec.Raw, msgspec.Raw()) for field in renamed]
    shape = msgspec.defstruct("Arguments", fields, rename=renamed, array_like=is_array, forbid_unknown_fields=True)
    return msgspec.json.Decoder(shape)
