"""The recorded reason for which a flow has rejected a signal. Viewers read it, so it never has the signal's value."""

from __future__ import annotations

import re

from dida.protocols.wire.hidden_errors import HIDDEN

_KINDS = {"{": "an object", "[": "an array", '"': "a string"}
_WITHOUT_VALUE = re.compile(r"invalid value for \S+ .*: (an object|an array|a string|a plain value) does not fit .*")


def rejection(what: str, text: str, expected: str) -> str:
    """Return the reason for rejecting the value `text`, which names only its type and the `expected` one."""
    return f"invalid {what}: {_KINDS.get(text.lstrip()[:1], 'a plain value')} does not fit {expected}"


def without_value(reason: str) -> str:
    """Return a recorded reason as viewers may see it. Releases up to 0.13.0 have quoted the value in it."""
    return reason if _WITHOUT_VALUE.fullmatch(reason) else HIDDEN
