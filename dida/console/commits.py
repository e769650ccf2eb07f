"""Parses a storage transaction as users write it on the command line, in the console and over HTTP."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from dida.base import decoding
from dida.base.versions import Version
from dida.errors import UserError, shown

EXAMPLE = '{"checks": {"a": "4.1", "b": null}, "writes": {"a": "1", "c": null}}'


class NewTransaction(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A transaction whose `writes` are applied only if all its `checks` hold.

    `checks` maps each key to its required version, or to None if the key must be absent. `writes` maps each key to its
    new value, or to None to delete it.
    """

    checks: dict[str, Version | None] = {}
    writes: dict[str, str | None] = {}


def _version(kind: type, value: object) -> Version:
    if not isinstance(value, str):
        raise TypeError("a version must be a string")
    return Version.parse(value)


def parse_transaction(text: str) -> NewTransaction:
    """Parse a transaction from JSON text. Raises UserError if it is invalid."""
    try:
        return decoding.decode(text, type=NewTransaction, dec_hook=_version)
    except (ValueError, RecursionError) as problem:
        raise UserError(f"invalid commit: {problem}: write it like {EXAMPLE}") from None


def conflict_text(stale: Mapping[str, Version | None]) -> str:
    """Explain a refused commit."""
    found = (f"{shown(key)} is {f'at version {version}' if version else 'absent'}" for key, version in stale.items())
    return f"{', '.join(found)}: nothing was changed"
