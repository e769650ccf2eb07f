"""Warnings about users' code. In a step or a flow they are kept with the run; elsewhere they are Python's own."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextvars import ContextVar

MAX_WARNINGS = 10
"""The most warnings that are kept for one step or flow."""
MAX_LENGTH = 500
NO_RECEIPT = "has no receipt, because"
"""Part of the warnings about `@db.transaction` helpers. They are logged, and must not fail a test that calls one."""

collector: ContextVar[Callable[[str], None] | None] = ContextVar("warnings", default=None)
"""Takes the warnings of the step or flow that runs in this context."""


class DidaWarning(UserWarning):
    """Code works, but probably not as its author expects."""


def warn(text: str) -> None:
    """Report a warning to the current run, or to Python if there is none."""
    if (collect := collector.get()) is not None:
        collect(text)
    else:
        warnings.warn(text, DidaWarning, stacklevel=2)


def add_warning(kept: list[str], text: str) -> None:
    """Append a warning unless it is there already, or the list is full."""
    if len(kept) < MAX_WARNINGS and text[:MAX_LENGTH] not in kept:
        kept.append(text[:MAX_LENGTH])
