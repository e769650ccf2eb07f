"""Warns when a `@db.transaction` function runs in a step without a receipt, the row that prevents a second commit.

Only the step's own function gets a receipt. A helper cannot have one, because it may be called in a loop.
"""

from __future__ import annotations

import logging
from threading import current_thread, main_thread

from dida.functions.link import running_steps
from dida.functions.warnings import NO_RECEIPT, collector

AS_HELPER = (
    f"{{}} {NO_RECEIPT} it is not the step's own function, so its SQL may commit twice:"
    " put @db.transaction on the task itself"
)
IN_THREAD = (
    f"{{}} {NO_RECEIPT} its thread lacks the step's context, so its SQL may commit twice:"
    " put @db.transaction on the task itself, and let a wrapper's thread call it through contextvars.copy_context().run"
)
CALLED_AGAIN = "{} was called again after its step's commit, and that call has no receipt: call it once"
SECOND_DATABASE = "{} uses a second database, where its SQL may commit again: make it a step of its own"


class ReceiptWarnings:
    """Issues the warnings about one function. Each goes to the affected run, if known, and is logged only once."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._logged: set[str] = set()

    def warn(self, template: str) -> None:
        """Fill `template` with the function's name, attach it to the current step or workflow, and log it once."""
        text = template.format(self._name)
        if (collect := collector.get()) is not None:
            collect(text)
        self._log(text)

    def warn_without_context(self, mark: object) -> None:
        """Warn that the function was called from a thread that lacks a step's context variables.

        Nothing happens in the main thread, or if no step is running. Otherwise the warning is logged. If just one step
        is running, it gets the warning too. If several are, those get it that have yet to call `mark` as their own
        function.
        """
        running = [] if current_thread() is main_thread() else running_steps()
        if not running:
            return
        text = IN_THREAD.format(self._name)
        callers = running if len(running) == 1 else [link for link in running if link.awaited_mark is mark]
        for link in callers:
            link.warn(text)
        self._log(text)

    def _log(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            # A logger that existed at import would have been disabled by the application's dictConfig.
            logging.getLogger(__name__).warning(text)
