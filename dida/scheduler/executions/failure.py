"""Why a run has failed, as one value from a worker's report to the ledger and the replies."""

from __future__ import annotations

from msgspec import Struct

from dida.protocols.wire.chains import Failed
from dida.protocols.wire.reasons import ReasonParts


class Failure(Struct, frozen=True, omit_defaults=True, gc=False):
    """Why a run has failed. The ledger stores it in this form, so its fields keep their names."""

    reason: str
    worker: str = ""
    printed: str = ""
    traceback: str = ""
    error: tuple[str, str] | None = None
    """The type's name and the message of the exception."""
    attempt: int = 0
    """The number of the attempt that failed; 0 if that is unknown."""
    kind: str = ""
    """The `FailureKind` by which similar failures are grouped, or empty if it must be derived from the reason."""
    expected: bool = False
    """True for an error that its operator has declared as expected."""
    sensitive: bool = False
    """True if this failure may quote the error message of a call that is marked as sensitive."""
    reason_parts: ReasonParts | None = None
    """The offset of the error's own text in `reason`, and where the failure happened."""

    @classmethod
    def reported(cls, report: Failed) -> Failure:
        """Return the failure that a worker has reported."""
        return cls(
            report.reason,
            traceback=report.traceback,
            error=report.error,
            attempt=report.attempt,
            kind=report.kind,
            expected=report.expected,
            reason_parts=report.reason_parts,
        )


NO_FAILURE = Failure("")
