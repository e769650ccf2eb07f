"""Reads and decodes a project's text files, and makes users' strings safe to display."""

from __future__ import annotations

import re
from pathlib import Path

import webencodings

from dida.errors import UserError

MAX_FILE_BYTES = 2**24
"""Maximum size of a script, or of a file that a command names, in bytes."""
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


def decode_text(data: bytes, name: str, errors: str = "strict") -> str:
    """Decode the file `name` as UTF-8, or as its byte-order mark says. Raises UserError, which names the line."""
    try:
        text: str = webencodings.decode(data, webencodings.UTF8, errors)[0]
    except UnicodeDecodeError as problem:
        line = len(lines_of(problem.object[: problem.start].decode(problem.encoding, "replace")))
        raise UserError(f"{name} is not text in UTF-8 (line {line}): save it as UTF-8") from None
    return text


def lines_of(text: str) -> list[str]:
    """Split a text at its line endings, of any system. A final one is followed by an empty line."""
    return re.split(r"\r\n?|\n", text)


def escape_controls(text: str) -> str:
    """Replace control characters and text-direction overrides with visible escapes, so a terminal ignores them.

    Tabs and newlines stay.
    """
    return _CONTROLS.sub(lambda found: repr(found[0])[1:-1], text)
