"""Parses a new run's body that is too large for the reactor thread. Its input goes to the blob store."""

from __future__ import annotations

import json
from typing import IO, Any

import msgspec

from dida.base import decoding
from dida.base.text import decode_text
from dida.errors import BadRequest, LineTooLong
from dida.functions.json_text import read_exactly

MAX_OTHER_FIELDS_BYTES = 2**20
"""The size limit for the body's fields other than `input`, in bytes."""


class _Input(msgspec.Struct):
    """A body's `input` field. Decoding it builds no objects for the other fields."""

    input: msgspec.Raw = msgspec.Raw()


def split_input(file: IO[bytes]) -> tuple[Any, str]:
    """Parse a JSON body, and return its fields and, separately, the text of its `input` field.

    In the returned fields, `input` is empty. The input is never parsed into objects. This function blocks.
    """
    try:
        with file:
            rest, input = _fields(file)
        if input.startswith('"'):
            return rest, json.loads(input)  # msgspec crashes if there is no memory for a string
        if input.startswith(("[", "{")):
            return rest, msgspec.json.format(input, indent=-1)
    except (ValueError, RecursionError) as problem:
        raise BadRequest(f"invalid JSON: {problem}") from None
    raise BadRequest("invalid body: input must be a string, an object or an array")


def _fields(file: IO[bytes]) -> tuple[Any, str]:
    """Return a JSON body's fields, with `input` emptied, and the input as raw JSON."""
    file.seek(0)
    data = file.read()
    if not data.startswith(b"{"):  # decoding would multiply the memory that a usual body needs
        data = decode_text(data, "the body").encode()
    input = decoding.decode(data, type=_Input).input
    if len(data) - len(input) > MAX_OTHER_FIELDS_BYTES:
        raise LineTooLong(f"apart from its input, the body is longer than {MAX_OTHER_FIELDS_BYTES} bytes")

    fields = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    fields.pop("input", None)
    return read_exactly(msgspec.json.encode(fields)) | {"input": ""}, str(input, "utf-8")
