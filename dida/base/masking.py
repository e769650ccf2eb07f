"""Masks the values of arguments and dictionary keys whose names look secret, in a text that is about to be shown.

The text is JSON, a Python `repr` or the arguments of a call, and may be cut off anywhere. The dashboard does the same
in `dida/http/page/masking.js`.
"""

from __future__ import annotations

import re

MASK = "***"
MAX_SCANNED_CHARACTERS = 4000
"""The maximum number of characters that `masked_to_fit` scans for the end of a secret."""

_SECRET_PART = re.compile("passw|passphrase|secret|token|signature|credential|cookie|authorization|apikey")
_SECRET_WORDS = frozenset({"api", "auth", "key", "keys", "pass", "pwd"})
"""Words that make a name look secret, but only as whole words, so that `author` and `passenger` stay readable."""
_WORD = re.compile("[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_KEY = r"""["'](?P<key>[\w .-]{1,100})["']\s*:\s*"""
_KEYS = re.compile(_KEY)
_KEYS_AND_KEYWORDS = re.compile(rf"{_KEY}|\b(?P<keyword>\w{{1,100}})=")
_PIECE = re.compile(r"""'(?:[^'\\]|\\.?)*+'?|"(?:[^"\\]|\\.?)*+"?|[][(){},]""", re.DOTALL)


def looks_secret(name: str) -> bool:
    """Return True for a name such as `password`, `api_key` or `authToken`."""
    words = map(str.lower, _WORD.findall(name))
    return _SECRET_PART.search(name.lower()) is not None or not _SECRET_WORDS.isdisjoint(words)


def masked(text: str, keywords: bool = True) -> str:
    """Return the text with MASK in place of each value whose name looks secret.

    If `keywords` is false, `name=value` is left alone, which suits source code.
    """
    pattern = _KEYS_AND_KEYWORDS if keywords else _KEYS
    parts = []
    copied = 0
    for found in pattern.finditer(text):
        if found.start() >= copied and looks_secret(found["key"] or found["keyword"]):
            parts += [text[copied : found.end()], MASK]
            copied = _end_of_value(text, found.end())
    return "".join([*parts, text[copied:]])


def masked_to_fit(text: str, limit: int) -> str:
    """Mask a text that is about to be cut to `limit` characters, so that a long secret does not use up the room.

    A text that fits, or whose beginning has no secret, is returned as it is.
    """
    if len(text) <= limit or masked(text[:limit]) == text[:limit]:
        return text
    return masked(text[:MAX_SCANNED_CHARACTERS]) + ("…" if len(text) > MAX_SCANNED_CHARACTERS else "")


def _end_of_value(text: str, start: int) -> int:
    depth = 0
    for piece in _PIECE.finditer(text, start):
        if depth == 0 and piece[0] in (",", ")", "]", "}"):
            return piece.start()
        if piece[0] in ("(", "[", "{"):
            depth += 1
        elif piece[0] in (")", "]", "}"):
            depth -= 1
    return len(text)
