"""Rate-limits the displayed log of task events, and summarizes operators that produce more than a person can read.

Each operator has its own allowance of lines, so a busy one never hides the others. Once that is spent, its events are
only counted, until it has calmed down. The first failure of each kind is still shown, for up to `MAX_FAILURE_KINDS`
kinds. So is the end of an attempt whose start was shown.
"""

from __future__ import annotations

from collections import Counter

from attrs import Factory, define
from msgspec.structs import replace

from dida.protocols.wire.work_events import WorkEvent

BURST_LINES = 200
LINES_A_SECOND = 10
SUMMARY_INTERVAL_SECONDS = 2.0
"""Seconds between two summaries."""
MAX_FAILURE_KINDS = 10
MAX_REMEMBERED = 1000


@define
class _Operator:
    updated: float
    allowance: float = BURST_LINES
    is_flooding: bool = False
    hidden: Counter[str] = Factory(Counter)
    failures: set[str] = Factory(set)
    """The kinds of failure that were shown during this flood."""


class Floods:
    """Decides which events are shown. Times are in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self.due: float | None = None
        """When to call `summarize`, if anything is being counted."""
        self._operators: dict[str, _Operator] = {}
        self._open: dict[tuple[str, int | None], bool] = {}
        """The unfinished attempts whose start was shown. The value is True if all their output was shown too."""

    def admit(self, event: WorkEvent, now: float) -> WorkEvent | None:
        """Return the event as it is to be shown, or None if it is only counted."""
        operator = self._charge(event, now)
        attempt = event.run, event.position
        is_shown = not operator.is_flooding
        if event.event == "started":
            if is_shown:
                self._open[attempt] = True
            if len(self._open) > MAX_REMEMBERED:
                del self._open[next(iter(self._open))]
        elif event.event == "output":
            if not is_shown and attempt in self._open:
                self._open[attempt] = False
        else:
            is_shown = is_shown or _is_new_failure(operator, event) or attempt in self._open
            if not self._open.pop(attempt, not operator.is_flooding) and event.logged_traceback:
                event = replace(event, traceback=event.logged_traceback)
        if is_shown:
            return event
        operator.hidden[event.event] += 1
        return None

    def summarize(self, now: float) -> list[str]:
        """Return a line for each operator that had hidden events since the last call."""
        lines = []
        self.due = None
        for name, operator in list(self._operators.items()):
            if operator.hidden:
                lines.append(f"{name} is too busy to show in full: {_counts(operator.hidden)}")
            if operator.hidden.total() > LINES_A_SECOND * SUMMARY_INTERVAL_SECONDS:
                operator.hidden.clear()
                self.due = now + SUMMARY_INTERVAL_SECONDS
            elif operator.is_flooding:
                del self._operators[name]
        return lines

    def _charge(self, event: WorkEvent, now: float) -> _Operator:
        if event.operator not in self._operators:
            if len(self._operators) >= MAX_REMEMBERED:
                self._operators = {name: each for name, each in self._operators.items() if each.is_flooding}
            self._operators[event.operator] = _Operator(now)
        operator = self._operators[event.operator]
        allowance = min(BURST_LINES, operator.allowance + (now - operator.updated) * LINES_A_SECOND)
        operator.allowance = allowance - 1 - event.traceback.count("\n")
        operator.updated = now
        if allowance < 1:
            operator.is_flooding = True
            self.due = self.due or now + SUMMARY_INTERVAL_SECONDS
        return operator


def _is_new_failure(operator: _Operator, event: WorkEvent) -> bool:
    kind = event.text.partition(":")[0]
    if event.event != "failed" or kind in operator.failures or len(operator.failures) >= MAX_FAILURE_KINDS:
        return False
    operator.failures.add(kind)
    return True


def _counts(hidden: Counter[str]) -> str:
    kinds = ("started", "succeeded", "failed", "postponed", "interrupted")
    parts = [f"{hidden[kind]:,} {kind}" for kind in kinds if hidden[kind]]
    if lines := hidden["output"]:
        parts.append(f"{lines:,} {'line' if lines == 1 else 'lines'} of output")
    return ", ".join(parts)
