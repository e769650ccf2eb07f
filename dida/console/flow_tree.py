"""Loads and draws a flow and its calls as a tree, whose size is bounded however many children there are."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from dida.base.masking import masked
from dida.client.results import ChildPage
from dida.console.reasons import exception_first
from dida.protocols.wire import calendar
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.records import short_id
from dida.protocols.wire.run_reports import Child, read_tree

MAX_CHILDREN_PER_FLOW = 30
"""The most children shown for one flow."""
MAX_FLOWS = 20
"""The maximum number of flows in one tree whose children are loaded."""
NOTABLE_PHASES = ("parked", "failed", "compensating", "running", "waiting", "queued")
"""When a flow has too many children to show, children in these phases are chosen first."""
ENDED = ("done", "failed", "cancelled")

Fetch = Callable[..., Mapping[str, Any]]
"""A function that returns one page of a flow's children. It takes a run id, `limit` and optionally `phase`."""


def load_tree(run: str, fetch: Fetch) -> dict[str, Any]:
    """Fetch a flow's `children`, `total` and `counts`, and those of its child flows, breadth first.

    It loads at most `MAX_FLOWS` flows, each with at most `MAX_CHILDREN_PER_FLOW` children.
    """
    flows: list[dict[str, Any]] = [{"run": run}]
    for flow in flows:
        page = ChildPage(fetch(flow["run"], limit=MAX_CHILDREN_PER_FLOW))
        found: list[dict[str, Any]] = []
        for phase in NOTABLE_PHASES if page.next else ():
            if page.counts.get(phase):
                notable = fetch(flow["run"], limit=MAX_CHILDREN_PER_FLOW // len(NOTABLE_PHASES), phase=phase)
                found += ChildPage(notable).children or ()
        by_number = {each["number"]: each for each in (*found, *(page.children or ()))}
        chosen = list(by_number.values())[:MAX_CHILDREN_PER_FLOW]
        flow.update(page, children=sorted(chosen, key=lambda each: each["number"]))
        flow.pop("next", None)
        flows += [each for each in chosen if structure(each, Child).flow][: MAX_FLOWS - len(flows)]
    return flows[0]


def tree_lines(flow: Mapping[str, Any], indent: str = "  ") -> Iterator[str]:
    """Yield the lines of text that draw a tree from `load_tree`."""
    page = read_tree(flow)
    notes = []
    if (hidden := page.total - len(page.children)) > 0:
        counts = ", ".join(f"{count} {phase}" for phase, count in page.counts.items())
        is_calling = any(each.run and each.phase not in ENDED for each in page.children)  # as during a map
        notes.append(f"… {hidden} more ({page.total} {'so far' if is_calling else 'in all'}: {counts})")
    notes += [f"signal {name}  received, not read" for name in page.unread]
    if more := page.unread_total - len(page.unread):
        notes.append(f"… {more} more names of unread signals")
    for child, subtree in zip(page.children, ChildPage(flow).children or (), strict=True):
        last = child is page.children[-1] and not notes
        yield f"{indent}{'└─' if last else '├─'} {_described(child)}"
        yield from tree_lines(subtree, indent + ("   " if last else "│  "))
    for number, note in enumerate(notes, 1):
        yield f"{indent}{'└─' if number == len(notes) else '├─'} {note}"


def _described(child: Child) -> str:
    kind = "request" if child.request else child.kind
    name = child.name if kind == "call" else f"{kind} {child.name}".strip()
    parts = [name, child.phase, short_id(child.run) if child.run else "", masked(child.input)]
    if child.phase == "waiting" and child.until:
        parts.append(f"until {calendar.shown(child.until)}")
    if child.waiting_for:
        parts.append(f"(waiting for {child.waiting_for})")
    if child.output:
        parts.append(f"-> {masked(child.output)}")
    else:
        parts.append(exception_first(child.reason, child.reason_parts))
    parts.append("(before the retry)" if child.before_retry else "")
    return "  ".join(filter(None, parts))
