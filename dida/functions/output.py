"""Checks that what an operator returns can be the output of a step."""

from __future__ import annotations

import inspect

from dida.blobs.references import BLOB_SETTING_ADVICE, MAX_INLINE


class NotAnOutput(TypeError):
    """An operator's return value is not a valid output. The message is worded to follow the operator's name."""


def output_of(returned: object) -> str:
    """Return an operator's result as a plain `str`. Raises NotAnOutput unless it is valid text that fits inline."""
    if not isinstance(returned, str):
        hint = ": write async def process_record" if inspect.isawaitable(returned) else ""
        if inspect.iscoroutine(returned):
            returned.close()
        raise NotAnOutput(f"returned {type(returned).__name__}, not a string{hint}")
    text = str.__str__(returned)
    try:
        size = len(text) if text.isascii() else len(text.encode())
    except UnicodeEncodeError:
        raise NotAnOutput("returned text that can't be encoded as UTF-8 (half a surrogate pair)") from None
    if size > MAX_INLINE:
        raise NotAnOutput(
            f"returned {size} bytes, more than the {MAX_INLINE} of an output: "
            f"store it and return its key, or {BLOB_SETTING_ADVICE}"
        )
    return text
