"""Structured data that accompanies the message of a failure or a wait, to avoid parsing the text."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class ReasonParts(Struct, frozen=True, gc=False):
    """Describes a failure message: where the error's own text begins, and where the failure happened.

    For `pay at position 0 on w1 raised KeyError: 'id'`, the error is `KeyError: 'id'` and the origin is `pay, on w1`.

    The error is given by an offset, and is not copied. So this object stays valid when the message is extended, and
    does not reveal a sensitive error that has been hidden.
    """

    error_start: int
    """The number of characters before the error."""
    origin: str


def step_parts(error_start: int, operator: str, worker: str) -> ReasonParts:
    """Return the `ReasonParts` for the failure of a step on a worker."""
    return ReasonParts(error_start, f"{operator}, on {worker}")


class WaitKind(StrEnum):
    """Why a step waits for its next attempt. The values are stored, so they never change."""

    BACKOFF = "backoff"
    """The attempt has failed, and the step has a retry left."""
    REQUESTED = "requested"
    """The step has asked for another attempt at a time of its choice, as with `dida.Retry`."""
    HOLDING = "holding"
    """The step has asked for another attempt at a time of its choice, and its queue starts no run until then."""
    DATABASE = "database"
    """An SQL step cannot tell whether it has committed until its database answers."""
    IMPORT = "import"
    """The attempt has not begun, because its worker cannot import the code, or the code lacks the operator."""
    CANCELLATION = "cancellation"
    """An SQL step was cancelled between attempts. An extra attempt must find out whether the step has committed."""
