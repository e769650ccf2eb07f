"""Formats the tables of `dida failures` and `dida tasks --since`. Names are never truncated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dida.console.reasons import exception_first
from dida.console.style import FAINT, Page, cut
from dida.console.tables import printable, table
from dida.protocols.wire import calendar
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.reasons import ReasonParts

Rows = Sequence[Mapping[str, Any]]


def failures_table(groups: Rows, page: Page) -> list[str]:
    """Return a row for each cause, followed by its description and the message of its example."""
    rows = [["cause", "count", "first (UTC)", "last (UTC)", "example"]]
    rows += [[it["cause"], str(it["count"]), _time(it["first"]), _time(it["last"]), it["example"]] for it in groups]
    head, *aligned = table(rows, None, page.paint, right=[1])
    lines = [head]
    for row, group in zip(aligned, groups, strict=True):
        place = f" in {group['function']}" if group["function"] else ""
        mark = f" ({group['expected']} expected)" if "expected" in group else ""
        description = printable(f"    {group['operator']}: {group['type']}{place}{mark}")
        parts = group.get("reason_parts")
        reason = exception_first(group["reason"], parts and structure(parts, ReasonParts))
        message = cut(printable(f"    {reason}"), page.width)
        lines += [row, description, page.paint(FAINT, message)]
        if usual := group.get("mostly_on"):
            where = f"{usual['runs']} of the last {usual['of']} failed on {usual['worker']}"
            lines.append(printable(f"    {where}: check that worker and its machine"))
    return lines


def operators_table(operators: Rows, page: Page) -> list[str]:
    """Return a row of counts and times for each operator."""
    rows = [["task", "runs", "failures", "p50", "p95", "queue p50", "queue p95"]]
    for each in operators:
        times = [_duration(each[name]) for name in ("p50_ms", "p95_ms", "queue_p50_ms", "queue_p95_ms")]
        rows.append([each["operator"], str(each["runs"]), str(each["failures"]), *times])
    return table([[*row, ""] for row in rows], None, page.paint, right=range(1, 7))  # a last column is never aligned


def _time(seconds: float) -> str:
    return calendar.shown(seconds)[:16].replace("T", " ")


def _duration(ms: float | None) -> str:
    if ms is None:
        return "-"
    for unit, size in (("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if ms >= size:
            return f"{round(ms / size, 1):g} {unit}"
    return f"{ms:g} ms"
