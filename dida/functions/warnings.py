"""Warnings about users' code. In a step or a flow they are kept with the run; elsewhere they are Python's own."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable

from dida.base.step_variables import StepVariable

MAX_WARNINGS = 10
"""The most warnings that are kept for one step or flow."""
MAX_LENGTH = 500
NO_RECEIPT = "has no receipt, because"
"""A phrase that identifies the warnings that a `@db.transaction` helper function may commit twice.

These warnings are logged. `dida.testing` filters them out by this phrase, so that they do not fail tests.
"""

collector: StepVariable[Callable[[str], None] | None] = StepVariable("warnings", None)
"""The callback that receives the warnings of the current step or flow, or None outside one."""
_recent_advice: deque[str] = deque(maxlen=100)
"""The first part of each recent warning that `advise` has reported in a step or a flow.

`is_advice` uses these texts to recognize such warnings among those of a test.
"""


class DidaWarning(UserWarning):
    """Code works, but probably not as its author expects."""


def warn(text: str) -> None:
    """Report a warning to the current run, or to Python if there is none."""
    if (collect := collector.get()) is not None:
        collect(text)
    else:
        warnings.warn(text, DidaWarning, stacklevel=2)


def advise(text: str) -> None:
    """Report a warning that never fails a program: where warnings are errors, it is logged instead.

    Use this for advice about code that works. A check that prevents a wrong result, a loss or a leak must raise.
    """
    if (collect := collector.get()) is None:
        warn_or_log(text)
        return
    if (beginning := text[: MAX_LENGTH // 2]) not in _recent_advice:
        _recent_advice.append(beginning)
    collect(text)


def is_advice(warning: str) -> bool:
    """Return True if a warning of a run in this process has come from `advise`."""
    return any(each in warning for each in list(_recent_advice))


def warn_or_log(text: str) -> None:
    """Issue a Python warning, or log it if that would raise."""
    try:
        warnings.warn(text, DidaWarning, stacklevel=3)
    except DidaWarning:
        log_warning(text)


def log_warning(text: str) -> None:
    """Log a warning for the application's developer."""
    import logging  # slow to import

    logging.getLogger("dida").warning("dida: warning: %s", text)


def add_warning(kept: list[str], text: str) -> None:
    """Append a warning unless it is there already, or the list is full."""
    if len(kept) < MAX_WARNINGS and text[:MAX_LENGTH] not in kept:
        kept.append(text[:MAX_LENGTH])
