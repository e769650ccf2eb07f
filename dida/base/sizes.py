"""Amounts of memory, as options and settings spell them."""

from __future__ import annotations

import re

from dida.errors import UserError

MIB = 2**20
MIN_MEMORY_BYTES = 1
MAX_MEMORY_BYTES = 2**50
_UNITS = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}


def memory_size(text: str) -> int:
    """Parse a number of bytes: `1073741824`, `1024M`, `1G`, `1.5GiB`. UserError when it is invalid."""
    match = re.fullmatch(r"(\d{1,16}(?:\.\d{1,16})?)([kmgt]?)(?:i?b)?", text.strip().lower())
    size = int(float(match[1]) * _UNITS[match[2]]) if match is not None else 0
    if not MIN_MEMORY_BYTES <= size <= MAX_MEMORY_BYTES:
        raise UserError(f"invalid amount of memory {text!r}: write bytes, or a number followed by K, M, G or T")
    return size


def lacks_unit(size: int | None) -> str:
    """Return the end of a warning if a storage's memory limit is so low that its unit was probably forgotten."""
    return f"is only {size:,} bytes: add a unit, as in 512M" if size and size < MIB else ""
