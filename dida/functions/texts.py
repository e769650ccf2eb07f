"""Strings of operators and scripts, made fit for the storage and the wire in one place.

A `str` subclass (a member of an enum, a numpy string, …) counts by its characters, whatever it prints as. A value that
is not a string, or can't be encoded as UTF-8, is refused. Every string of an operator, however it is executed, passes
through here. So does the text of an exception that an operator raises.
"""

from __future__ import annotations

import traceback
from types import FrameType, TracebackType

from attrs import frozen

from dida.base.adapters import ADAPTERS
from dida.base.failure_kinds import FailureKind
from dida.errors import DidaError, UserError
from dida.functions.exception_groups import leaves
from dida.functions.output import NotAnOutput, output_of  # noqa: F401 - they were here up to 0.4.0

RETRY_REQUESTED = "raised dida.Retry to wait"
"""How the reason begins when an attempt has raised `dida.Retry`."""
FAILED_WITH = "failed: "
"""What comes before the code and the text of a DidaError in a reason."""

MAX_TEXT = 500
"""The most characters of an exception's text."""
MAX_TRACE = 8000
"""The most characters of a traceback, most of them of its beginning."""
MAX_FRAMES = 20
MAX_REASON = 4000
"""The most characters of the reason why a run failed."""
_CALLERS = ("dida.worker.runner", "dida.functions", *(adapter.package for adapter in ADAPTERS))
"""The packages whose frames lie between the start of an attempt and the user's code."""


def bounded(text: str, limit: int) -> str:
    """Return at most so many characters of a text, with its end, without those that UTF-8 cannot encode."""
    if len(text) > limit:
        gap = f" … {len(text) - limit:,} characters more … "
        end = limit // 4
        text = text[: max(0, limit - end - len(gap))] + gap + text[-end:]
    return text.encode(errors="replace").decode()


def shown(value: object) -> str:
    """Return any value as a text in one line."""
    try:
        return bounded(repr(value), 100)
    except BaseException:  # noqa: BLE001 - it is the author's code
        return f"a {type(value).__name__}"


@frozen
class Raised:
    """An exception of an operator."""

    kind: str
    """The class's name."""
    text: str
    trace: str
    coded: bool = False
    """True for a DidaError, whose text says all."""
    failure_kind: str = ""
    """The kind by which failures are grouped."""

    @property
    def reason(self) -> str:
        """The exception in one line, to be read after the operator's name."""
        return self._verb + self._error

    @property
    def error_start(self) -> int:
        """The number of characters in `reason` before the exception's type or code."""
        return len(self._verb)

    @property
    def _verb(self) -> str:
        return FAILED_WITH if self.coded else "raised "

    @property
    def _error(self) -> str:
        if self.kind == "BdbQuit":
            return "BdbQuit: a worker has no terminal for breakpoint(): use dida debug RUN"
        if self.coded:
            return self.text
        return f"{self.kind}: {self.text}" if self.text else self.kind


def _from_operator(problem: BaseException) -> TracebackType | None:
    """Return a traceback from the user's code on, because it helps nobody to see how DIDA got there."""
    step = problem.__traceback__
    while step is not None and step.tb_next and _is_caller(step.tb_frame):
        step = step.tb_next
    return step


def _is_caller(frame: FrameType) -> bool:
    return frame.f_globals.get("__package__") in _CALLERS or frame.f_globals.get("__name__") == "contextlib"


def is_debugger_exit(problem: BaseException) -> bool:
    """Return True for the SystemExit with which `breakpoint()` quits since Python 3.14, in place of BdbQuit."""
    if not isinstance(problem, SystemExit):
        return False
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(problem.__traceback__)]
    return modules[-1:] == ["pdb"]


def raised(problem: BaseException) -> Raised:
    """Describe an exception, whatever it and its text are like. A group is described by the first one in it."""
    cause, *others = leaves(problem)
    try:
        text = str.__str__(str(cause))
        text = " ".join(text[: 2 * MAX_TEXT].split())[:MAX_TEXT]
        text += f" (and {len(others)} more)" if others else ""
    except BaseException:  # noqa: BLE001 - even its text is the author's code
        text = "(without text)"
    try:
        trace = "".join(
            traceback.format_exception(type(problem), problem, _from_operator(problem), limit=-MAX_FRAMES)
        ).rstrip()
    except BaseException:  # noqa: BLE001 - likewise
        trace = f"{type(problem).__name__} (without traceback)"
    kind = "BdbQuit" if is_debugger_exit(cause) else bounded(type(cause).__name__, MAX_TEXT)
    failure_kind = kind
    if isinstance(cause, DidaError):
        failure_kind = FailureKind.INVALID_VALUE if isinstance(cause, UserError) else cause.code
    return Raised(kind, bounded(text, MAX_TEXT), bounded(trace, MAX_TRACE), isinstance(cause, DidaError), failure_kind)
