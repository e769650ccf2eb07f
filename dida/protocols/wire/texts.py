"""Validates the keys, values and versions that operators and scripts pass to the storage."""

from __future__ import annotations

from dida import errors
from dida.base.versions import Version
from dida.errors import BadRequest, DidaError
from dida.protocols.wire import grammar

ENVELOPE_BYTES = 4096
"""Bytes of a line that are reserved for everything but key and value."""
TOO_LONG = "put the content in a dida.Blob with keep=True, and store that"


def plain(*values: object, max_line: int = grammar.MAX_LINE) -> tuple[str, ...]:
    """Return keys and values as plain `str` objects.

    Raises bad-request for anything but valid text, and line-too-long if they do not fit in one message.
    """
    texts = []
    size = ENVELOPE_BYTES
    for value in values:
        if not isinstance(value, str):
            raise BadRequest(f"keys and values are strings, not {type(value).__name__}")
        text = str.__str__(value)
        if not text.isascii():
            _check(text)
        texts.append(text)
        size += 6 * len(text) + 2  # quoted, at most
    if size > max_line:
        size = ENVELOPE_BYTES + sum(len(grammar.quote(text).encode()) for text in texts)
    if size > max_line:
        raise DidaError(errors.LINE_TOO_LONG, f"{size} bytes exceed the line length limit ({max_line}): {TOO_LONG}")
    return tuple(texts)


def plain_version(version: object) -> Version | None:
    """Return the optional version argument of a read. Raises bad-request unless it is None or a Version."""
    if version is None or isinstance(version, Version):
        return version
    raise BadRequest(f"a version must be a Version, not {type(version).__name__}: use Version.parse")


def _check(text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise BadRequest(grammar.SURROGATES) from None
