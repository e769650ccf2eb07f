"""Reads and decodes a project's text files, and makes users' strings safe to display."""

from __future__ import annotations

import re
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from contextlib import suppress
from pathlib import Path

from dida.errors import UserError

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


class Unreadable(UserError):
    """This account has no permission to read one of the state files in a project's `.dida` directory."""


def read_own(file: Path) -> bytes:
    """Return the content of a file in `.dida`. Raises Unreadable if that is not permitted, and any other OSError."""
    try:
        return file.read_bytes()
    except PermissionError:
        raise Unreadable(
            f"cannot read {file} (permission denied): use the account that owns it; a client can set DIDA_URL instead,"
            " and with TLS also DIDA_TOKEN"
        ) from None


def without_bom(data: bytes) -> bytes:
    """Remove a byte-order mark, converting to UTF-8 if the mark indicates UTF-16."""
    if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        with suppress(UnicodeDecodeError):
            data = data.decode("utf-16").encode()
    return data.removeprefix(BOM_UTF8)


def decode_text(data: bytes, name: str) -> str:
    """Decode the file `name`. Raises UserError, naming the line, if it is neither UTF-8 nor UTF-16."""
    data = without_bom(data)
    try:
        return data.decode()
    except UnicodeDecodeError as problem:
        line = len(data[: problem.start + 1].splitlines())
        raise UserError(f"{name} is not text in UTF-8 (line {line}): save it as UTF-8") from None


def escape_controls(text: str) -> str:
    """Replace control characters and text-direction overrides with visible escapes, so a terminal ignores them.

    Tabs and newlines stay.
    """
    return _CONTROLS.sub(lambda found: repr(found[0])[1:-1], text)
