"""Reorders a failure's reason for lists, so that the exception comes first and survives truncation.

Replies keep their order of words, which programs may parse. The dashboard does the same in format.js.
"""

from __future__ import annotations

from dida.protocols.wire import older_texts
from dida.protocols.wire.reasons import ReasonParts


def exception_first(reason: str, parts: ReasonParts | None = None) -> str:
    """Return a reason with its exception first, as in `ConnectionError: mail server down (boom, on w1)`.

    `parts` is the field `reason_parts` of the reply. A reason that names no step or flow is returned unchanged.
    """
    found = parts or older_texts.reason_parts(reason)
    if found is None or found.error_start >= len(reason):  # a listing may have cut the reason before its error
        return reason
    return f"{reason[found.error_start :]} ({found.origin})"
