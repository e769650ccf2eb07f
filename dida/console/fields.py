"""Parsers for the arguments of console commands. Each returns a word's value, or raises UserError with advice."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from dida.base.addresses import Address
from dida.base.records import is_operator_name
from dida.base.versions import Version
from dida.console.data_files import CSV_SEPARATORS, RAW
from dida.errors import MAX_QUOTED_CHARACTERS, UserError, shown

MAX_ID = 100
"""Longest node id, in characters."""
MAX_MILLISECONDS = 86_400_000
"""Longest wait or gossip delay, in milliseconds."""


def node_id(word: str) -> str:
    """Return a node's id."""
    if not 0 < len(word) <= MAX_ID or "=" in word or " " in word or not word.isprintable():
        raise UserError(f"invalid node id {shown(word)}: write one word of up to {MAX_ID} characters, without '='")
    return word


def address(word: str) -> Address:
    """Return the address in a URL."""
    if len(word) > MAX_QUOTED_CHARACTERS * 5:
        raise UserError(f"invalid URL {shown(word)}: expected http://HOST:PORT, as in http://localhost:5001")
    return Address.parse(word)


def milliseconds(word: str) -> int:
    """Return a number of milliseconds."""
    if not (word.isascii() and word.isdigit() and len(word) < 12 and int(word) <= MAX_MILLISECONDS):
        raise UserError(f"invalid number of milliseconds {shown(word)}: write one from 0 to {MAX_MILLISECONDS}")
    return int(word)


def flag(name: str, word: str) -> bool:
    """Return True if `word` is the flag `name`, and raise UserError otherwise."""
    if word != name:
        raise UserError(f"unexpected {shown(word)}: only {name} may follow")
    return True


def data_format(word: str) -> str:
    """Accept a flag that says how to read a data file."""
    if word != RAW and word not in CSV_SEPARATORS:
        raise UserError(f"unexpected {shown(word)}: only {', '.join(CSV_SEPARATORS)} or {RAW} may follow")
    return word


def scheduler_mode(word: str) -> str:
    """Validate the optional word after a scheduler's URL, which must be `standby` or a number.

    A number is accepted only because some existing scripts have one.
    """
    if word != "standby" and not (word.isascii() and word.isdigit()):
        raise UserError(f"unexpected {shown(word)} after the scheduler's URL: only a number may follow")
    return word


def client_number(word: str) -> int:
    """Parse a reference to a `client` or `run` command: its number, counted from 1, or LAST, which gives 0."""
    if word.lower() == "last":
        return 0
    if not (word.isascii() and word.isdigit() and 0 < len(word) < 8 and int(word)):
        raise UserError(f"invalid run {shown(word)}: write LAST, or the number of the client command, from 1")
    return int(word)


def outcome(word: str) -> str:
    """Return `done` or `failed`."""
    if word.lower() not in ("done", "failed"):
        raise UserError(f"invalid outcome of a run {shown(word)}: write done or failed")
    return word.lower()


def version(word: str) -> Version:
    """Parse a record's version."""
    try:
        return Version.parse(word)
    except ValueError as problem:
        raise UserError(str(problem)) from None


def operator_names(words: str) -> tuple[str, ...]:
    """Return the class names of operators."""
    names = tuple(words.split())
    for name in names:
        if not is_operator_name(name):
            raise UserError(f"invalid class name {shown(name)}: write it as in the operator's file")
    return names


Id = Annotated[str, node_id]
Milliseconds = Annotated[int, milliseconds]
JsonFlag = Annotated[bool, partial(flag, "--json")]
