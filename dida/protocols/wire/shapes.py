"""The wire format of a call's shape, which says what the JSON of its arguments does not.

`dida.functions.call_shapes` writes and reads shapes. The scheduler joins those of a batch's sends.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from typing import Any

import msgspec

MAX_UNSET_BYTES = 32 * 1024
"""The size limit for a compressed description of unset fields, which shares a protocol line with the input."""
MAX_KINDS_BYTES = 7 * 1024
"""The size limit for a compressed description of zones and subclasses, which shares `MAX_SHAPE` with the other."""


class Shape(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """How a call was written: its number of positional arguments, its keywords, and what its values' JSON lacks.

    It names time zones and classes, so it is hidden with the values of a sensitive task.
    """

    positional: int
    keywords: tuple[str, ...] = ()
    unset: str = ""
    """The unset fields of the Pydantic models among the arguments, encoded by `describe_unset`.

    The encoding lists the arguments in the order in which the caller wrote them.
    """
    kinds: str = ""
    """The time zones and subclasses among the arguments, encoded by `describe_kinds`."""
    form: str = ""
    """For a single value whose text is ambiguous: `text` if it is a string as it stands, `json` if it is quoted."""


def pack_description(tree: Any) -> str:
    """Return the text of a description, which is a tree of JSON data that mirrors a value."""
    return b64encode(zlib.compress(msgspec.json.encode(tree))).decode()


def unpack_description(text: str, max_bytes: int = 0) -> bytes:
    """Return the JSON of a description, or only its first `max_bytes`. Raises ValueError."""
    try:
        return zlib.decompressobj().decompress(b64decode(text), max_bytes)
    except zlib.error as problem:
        raise ValueError(problem) from None
