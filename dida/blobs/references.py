"""Defines references, the short strings that stand for blobs in protocol messages and stored runs.

A reference is `dida-blob:KIND:SHA256:SIZE`. The kind `text` stands for the content as UTF-8, and `bytes` for the JSON
of the content, which is a base64 string. `file` is a `dida.Blob`, and `kept` one that lasts until it is deleted.

To *pack* a large value is to replace it with a reference that carries the content in memory. Nothing here does I/O.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from dida.errors import InvalidValue

PREFIX = "dida-blob:"
MAX_INLINE = 512 * 1024
"""The default size in bytes above which a value goes to the blob store, instead of being sent inline.

Some callers use another limit. A client, for example, sends an input of up to `MAX_ON_LINE` inline.
"""
MAX_ON_LINE = 960 * 1024
"""The bytes that one protocol message sets aside for its inputs and outputs, after JSON escaping.

A slightly longer value may still be sent inline if the blob store cannot be used.
"""
MAX_VALUE = 256 * 2**20
"""The maximum size in bytes of an input or output, which is held in memory, unlike a `dida.Blob`."""
MAX_ESCAPED_CHARACTER_BYTES = 6
"""The maximum number of bytes that one character takes after JSON escaping."""
BLOB_SETTING_ADVICE = "set blobs in dida.toml (--blobs of a scheduler)"
NO_STORE = f"this system has no blob store: {BLOB_SETTING_ADVICE}"

_REFERENCE = re.compile(PREFIX + r"(text|bytes|file|kept):([0-9a-f]{64}):(0|[1-9][0-9]{0,17})(?::([0-9a-f]{16}))?")


class Reference(NamedTuple):
    """A parsed reference to a blob.

    `token` is set for a blob that was stored with `keep=True`. It tells apart separate uploads of the same content.
    """

    kind: str
    digest: str
    size: int
    token: str = ""

    def __str__(self) -> str:
        return f"{PREFIX}{self.kind}:{self.digest}:{self.size}" + (f":{self.token}" if self.token else "")


def parse(text: str) -> Reference | None:
    """Parse a string that consists of exactly one reference, or return None."""
    found = _REFERENCE.fullmatch(text) if text.startswith(PREFIX) else None
    if found is None or (found[1] == "kept") != bool(found[4]):
        return None
    return Reference(found[1], found[2], int(found[3]), found[4] or "")


def value_reference(text: str) -> Reference | None:
    """Parse a reference to a large input or output. Return None for any other string, including file references."""
    found = parse(text) if text.startswith(PREFIX) else None
    return found if found and found.kind in ("text", "bytes") else None


def digests_in(text: str) -> set[str]:
    """Return the hashes of all blobs that a text refers to."""
    return {found[2] for found in _REFERENCE.finditer(text)} if PREFIX in text else set()


def references_in(text: str) -> set[Reference]:
    """Return all references in a text."""
    return {Reference(found[1], found[2], int(found[3]), found[4] or "") for found in _REFERENCE.finditer(text)}


class Packed(str):
    """A string that is or contains references, and carries the contents of those blobs in `contents`."""

    contents: Mapping[Reference, bytes]


def packed(text: str, contents: Mapping[Reference, bytes]) -> str:
    """Attach blob contents to a text, as a `Packed`. Return the text unchanged if there are none."""
    if not contents:
        return text
    made = Packed(text)
    made.contents = contents
    return made


def contents_of(text: str) -> Mapping[Reference, bytes]:
    """Return the blob contents that are attached to a `Packed` text. A plain string has none."""
    return text.contents if isinstance(text, Packed) else {}


def _check_size(size: int, unit: str, what: str) -> None:
    if size > MAX_VALUE:
        raise InvalidValue(
            f"{what} has {size:,} {unit}, more than the {MAX_VALUE >> 20} MiB of a value: pass a dida.Blob"
        )


def _pack(kind: str, content: bytes, what: str, inner: Mapping[Reference, bytes]) -> str:
    from hashlib import sha256  # slow to import

    _check_size(len(content), "bytes", what)
    reference = Reference(kind, sha256(content).hexdigest(), len(content))
    return packed(str(reference), {**inner, reference: content})


def pack_bytes(value: object, what: str, limit: int = MAX_INLINE) -> str | None:
    """Turn large `bytes` into a blob reference with the content attached. Return None for any other value.

    Large means that the JSON encoding would exceed `limit` bytes. Raises InvalidValue above `MAX_VALUE`.
    """
    if type(value) is bytes and (len(value) + 2) // 3 * 4 + 2 > limit:
        return _pack("bytes", value, what, {})
    return None


def pack(text: str, what: str, limit: int = MAX_INLINE, room: int = MAX_ON_LINE) -> str:
    """Turn a long text into a blob reference with the content attached. Return a short text unchanged.

    Long means over `limit` bytes, or over `room` bytes after JSON escaping. A plain text that could be mistaken for a
    reference is converted too. A text that UTF-8 cannot encode is returned unchanged. Raises InvalidValue above
    `MAX_VALUE`.
    """
    if len(text) <= min(limit, room) // MAX_ESCAPED_CHARACTER_BYTES and not text.startswith(PREFIX):
        return text
    if isinstance(text, Packed) and value_reference(text):
        return text
    _check_size(len(text), "characters", what)  # there may be no memory for a copy
    try:
        content = str.encode(text)
    except UnicodeEncodeError:
        return text  # the receiver reports the invalid text
    fits = len(content) <= limit and size_on_line(text) <= room and not value_reference(text)
    return text if fits else _pack("text", content, what, contents_of(text))


def size_on_line(text: str) -> int:
    """Return the size of a text in bytes after JSON escaping, without the quotes."""
    return len(msgspec.json.encode(str.__str__(text))) - 2


def raw_bytes(text: str) -> bytes | None:
    """Return the bytes that are attached to a blob reference.

    Return None unless `text` is a `Packed` string that consists of one reference of the kind `bytes`.
    """
    if isinstance(text, Packed) and (found := value_reference(text)) and found.kind == "bytes":
        return text.contents.get(found)
    return None


def opened(text: str) -> str:
    """Replace a reference to a large text with the text itself.

    The content must be attached to the reference (see `Packed`). Any other string is returned unchanged. References to
    bytes are left in place, so that the bytes need not be encoded.
    """
    if not (isinstance(text, Packed) and (found := value_reference(text)) and found.kind == "text"):
        return text
    inner = {reference: content for reference, content in text.contents.items() if reference != found}
    try:
        return packed(text.contents[found].decode(), inner)
    except UnicodeDecodeError:
        raise InvalidValue(f"{text} does not name a text: pass the reference as it was made") from None


def expanded(text: str) -> str:
    """Return a plain string in which each blob reference is replaced by the content attached to it.

    Only a `Packed` string has attached contents. Any other string is returned unchanged.
    """
    if not isinstance(text, Packed):
        return text
    if (content := raw_bytes(text := opened(text))) is not None:
        return msgspec.json.encode(content).decode()
    whole = str.__str__(text)
    for reference, content in contents_of(text).items():
        whole = whole.replace(f'"{reference}"', msgspec.json.encode(content).decode())
    return whole
