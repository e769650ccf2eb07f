"""The argument of an `on_failure` hook."""

from __future__ import annotations

from dataclasses import asdict, dataclass

import msgspec

FAILURE_FORM = "json:dida.Failure"
"""The tag which tells a worker that an input is an encoded `Failure`, for an `on_failure` hook.

With this tag, a parameter without an annotation receives a `Failure` instead of a dictionary.
"""


@dataclass(frozen=True)
class Failure:
    """Describes a failed run to the ``on_failure`` hook of its operator."""

    run: str
    """The id of the run."""
    operator: str
    """The name of the operator whose step has failed."""
    type_name: str = ""
    """The name of the exception's class. It is empty if nothing was raised, as when the worker was lost."""
    message: str = ""
    """The exception's message, or else the reason for the failure."""
    traceback: str = ""
    """The exception's traceback, if there is one."""
    input: str | None = None
    """The step's input as it was encoded, or None if that takes more than 128 KiB."""
    expected: bool = False
    """True if the exception is one of the operator's ``expected`` errors."""


def encode_failure(failure: Failure) -> str:
    """Encode a failure as the input of an `on_failure` hook. The field `expected` is left out unless it is true."""
    fields = asdict(failure)
    if not failure.expected:
        del fields["expected"]
    return msgspec.json.encode(fields).decode()
