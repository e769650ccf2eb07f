"""Encodes a row's JSON for storage, so that it takes little of the storage's memory.

Python widens a whole string for one character outside ASCII, and keeps a copy in UTF-8 once it has been sent. So most
rows are stored as ASCII: with JSON's escapes, or compressed. A long row
with many other characters stays as it is if it cannot be compressed.

A framework's task has its arguments up to four times: in its message's body and headers, and twice in its `CallInfo`.
Workers of any release need all of these as they are. Compression stores them once, and needs no knowledge of messages.
"""

from __future__ import annotations

import zlib
from binascii import a2b_base64, b2a_base64
from json.encoder import encode_basestring_ascii

from dida.blobs.references import PREFIX
from dida.scheduler.ledger.store.rows import Job, Row

COMPRESSED = "~"
"""The first character of a compressed row. Base64 follows it, and then perhaps spaces."""
MIN_TASK_ROW_BYTES = 2500
"""The bytes of JSON below which a task's row is not worth the leader's time to compress."""
MAX_INPUT_CHARACTERS = 32 * 1024
"""The input length above which repeated task arguments are no reason to compress a row.

The extra copies of the arguments are truncated. So with a longer input, they are only a small part of the row.
"""
MAX_COMPRESSION_RATIO = 3
"""The largest compression ratio. A row that shrinks further is padded with spaces.

This protects the leader's memory, where rows are uncompressed. It is the storage's memory limit that bounds a backlog's
size in bytes.
"""
WIDE_BYTES_PER_CHARACTER = 1.5
"""The average UTF-8 bytes per character above which a row is not escaped to ASCII.

In such a row, escapes may cost more memory than they save.
"""
MIN_WIDE_ROW_BYTES = 1000
"""The size of JSON, in bytes, below which `WIDE_BYTES_PER_CHARACTER` does not apply."""
_FIRST_BYTES_OF_LATIN_1 = b"\xc2\xc3"
_FIRST_BYTES_BEYOND_16_BITS = b"\xf0\xf1\xf2\xf3\xf4"


def to_stored(row: Row, encoded: bytes, may_compress: bool = True) -> str:
    """Return the text to store for a row with that JSON."""
    json, size = encoded.decode(), len(encoded)
    is_wide = size >= MIN_WIDE_ROW_BYTES and size > WIDE_BYTES_PER_CHARACTER * len(json)
    is_worth_it = is_wide or (size >= MIN_TASK_ROW_BYTES and _repeats_arguments(row))
    if is_worth_it and may_compress and PREFIX not in json:  # backups find their blobs by searching the stored text
        compressed = b2a_base64(zlib.compress(encoded, 1), newline=False).decode()
        return (COMPRESSED + compressed).ljust(size // MAX_COMPRESSION_RATIO)
    return json if is_wide or json.isascii() else _escaped(json, encoded)


def from_stored(text: str) -> str:
    """Return the JSON of a stored row."""
    if text.startswith(COMPRESSED):
        return zlib.decompress(a2b_base64(text[1:].rstrip())).decode()
    return text


def _repeats_arguments(row: Row) -> bool:
    """Return True if a row holds several copies of a task's arguments, and so compresses well.

    That is the case for the tasks of a framework such as Celery, unless the input exceeds `MAX_INPUT_CHARACTERS`. The
    answer must not depend on the run's phase. Otherwise cancelling queued runs could need more memory, even when the
    storage is full.
    """
    return (
        isinstance(row, Job)
        and row.call is not None
        and bool(row.call.arguments)
        and len(row.input) <= MAX_INPUT_CHARACTERS
    )


def _escaped(json: str, encoded: bytes) -> str:
    """Return the same JSON in ASCII. `encoded` is its UTF-8, in which a single byte is found at once."""
    # Python's escapes are JSON's, except for the short form of Latin-1, and for characters beyond 16 bits.
    if b"\x7f" not in encoded and not any(byte in encoded for byte in _FIRST_BYTES_BEYOND_16_BITS):
        has_latin_1 = any(byte in encoded for byte in _FIRST_BYTES_OF_LATIN_1)
        if not has_latin_1:
            return json.encode("ascii", "backslashreplace").decode()
        if b"\\x" not in encoded:
            return json.encode("ascii", "backslashreplace").replace(b"\\x", b"\\u00").decode()

    # Quoting it is the next fastest way. It also escapes backslashes and quotes, which is undone. JSON never has a NUL.
    quoted = encode_basestring_ascii(json)[1:-1]
    return quoted.replace("\\\\", "\0").replace('\\"', '"').replace("\0", "\\")
