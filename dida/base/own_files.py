"""Reads the files in which DIDA records a project's system, which may belong to another account."""

from __future__ import annotations

from pathlib import Path

from dida.errors import UserError


class Unreadable(UserError):
    """This account may not read one of those files."""


def read_own(file: Path) -> bytes:
    """Return the content of a file in `.dida`. Raises Unreadable if that is not permitted, and any other OSError."""
    try:
        return file.read_bytes()
    except PermissionError:
        raise Unreadable(
            f"cannot read {file} (permission denied): use the account that owns it; a client can set DIDA_URL instead,"
            " and with TLS also DIDA_TOKEN"
        ) from None
