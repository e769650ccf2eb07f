"""The kinds of failure that are not named after an exception class.

They are part of the ids by which failures are grouped into causes, so their values must never change.
"""

from enum import StrEnum


class FailureKind(StrEnum):
    """Labels for the failures that DIDA itself detects, such as a lost worker or an invalid value.

    Other failures are labelled with their exception's name or their DidaError code.
    """

    IMPORT = "import failure"
    INVALID_OUTPUT = "invalid output"
    INVALID_VALUE = "invalid value"
    LOST_WORKER = "lost worker"
    NO_WORKER = "no worker"
    TIMEOUT = "timeout"
