"""Bounded reading of the files that commands name."""

from __future__ import annotations

import click

from dida.errors import UserError

CHUNK = 2**20


def read_input(file: str, limit: int) -> bytes:
    """Read a file, or standard input for `-`. Raises UserError if it is unreadable or exceeds `limit` bytes."""
    data = bytearray()
    try:
        with click.open_file(file, "rb") as stream:
            while len(data) <= limit and (chunk := stream.read1(CHUNK)):  # type: ignore[attr-defined]
                data += chunk
    except OSError as problem:
        raise UserError(f"cannot read {input_name(file)}: {(problem.strerror or '').lower()}") from None
    if len(data) > limit:
        raise UserError(f"{input_name(file)} is too large (over {limit // 2**20} MiB): split it into smaller parts")
    return bytes(data)


def input_name(file: str) -> str:
    """Return what messages call the file."""
    return "standard input" if file == "-" else file
