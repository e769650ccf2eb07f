"""Splits a console line into words, which are separated by blanks or are JSON strings, as in the line protocol.

A word that begins with a double quote is a JSON string, so that it may have blanks in it, or be empty. All other words
are taken literally. A `#` begins a comment at the start of a line, or as a word by itself. Other words that begin
with it are refused, since they may be meant as values.
"""

from __future__ import annotations

import re
from contextlib import suppress
from json import JSONDecoder

import msgspec
from attrs import frozen

from dida.errors import shown

_STRING = r'"(?:[^"\\]|\\.)*"(?!\S)'
_WORD = re.compile(rf'{_STRING}|".*|\S+', re.DOTALL)
_NEEDS_QUOTES = re.compile(r'["#]|.*\s|\Z', re.DOTALL)


@frozen
class Word:
    """A word of a line."""

    start: int
    """The index in the line at which the word begins."""
    written: str
    """The word as written."""
    text: str
    """The word's value. For a JSON string, this is the decoded content."""
    problem: str = ""
    """The word's syntax error, or empty if it is valid."""


def words_of(line: str) -> list[Word]:
    """Return the words of a line, up to a comment. Only the last one can have a problem."""
    words: list[Word] = []
    for found in _WORD.finditer(line):
        written = found[0]
        if written == "#" or (written[0] == "#" and not words):
            break
        word = _string(found.start(), written) if written[0] == '"' else _bare(found.start(), written)
        words.append(word)
        if word.problem:
            break
    return words


def literal_words(line: str, start: int, comments: bool = True) -> list[Word]:
    """Return the words from `start` on, with quotes as ordinary characters."""
    words: list[Word] = []
    for found in re.compile(r"\S+").finditer(line, start):
        if comments and found[0] == "#":
            break
        words.append(_bare(found.start(), found[0]) if comments else Word(found.start(), found[0], found[0]))
        if words[-1].problem:
            break
    return words


def _bare(start: int, written: str) -> Word:
    if not written.startswith("#"):
        return Word(start, written, written)
    advice = "put the value in double quotes, or put a blank after the # of a comment"
    return Word(start, written, written, f"{shown(written)} is neither a value nor a comment: {advice}")


def end_of_json(text: str, start: int) -> int | None:
    """Return where the JSON at `start` ends, if it is valid and at most a comment follows."""
    with suppress(ValueError, RecursionError):
        end = JSONDecoder().raw_decode(text, start)[1]
        if not text[end : end + 1].strip() and not literal_words(text, end):
            return end
    return None


def _string(start: int, written: str) -> Word:
    where = f"the string that begins at column {start + 1}"
    if not re.fullmatch(_STRING, written, re.DOTALL):
        problem = f"missing double quote: {where} does not end with one"
        return Word(start, written.rstrip(), written[1:], problem)
    try:
        return Word(start, written, msgspec.json.decode(written, type=str))
    except (msgspec.DecodeError, UnicodeError) as refused:
        what = str(refused).removeprefix("JSON is malformed: ").partition(" (byte")[0]
        hint = r": write \\ for a backslash" if "escape" in what else ""
        return Word(start, written, written[1:-1], f"{where} is not a JSON string: {what}{hint}")


def quoted(word: str) -> str:
    """Return the word as written on a line: bare if possible, else as a JSON string."""
    return as_string(word) if _NEEDS_QUOTES.match(word) else word


def as_string(word: str) -> str:
    """Return the word as a JSON string."""
    return msgspec.json.encode(word).decode()
