"""The kinds of failure that have no exception class.

They are part of the ids by which failures are grouped into causes, so their values must never change.
"""

from enum import StrEnum


class FailureKind(StrEnum):
    """The kind of a failure without an exception. Other failures use their exception's name or DidaError code."""

    IMPORT = "import failure"
    INVALID_OUTPUT = "invalid output"
    INVALID_VALUE = "invalid value"
    LOST_WORKER = "lost worker"
    NO_WORKER = "no worker"
    TIMEOUT = "timeout"
