"""Commands on the nodes of a running system."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from dida.cli.connection import asks, system, with_url
from dida.cli.output import as_table, emit, page
from dida.errors import NO_SUCH_NODE, DidaError
from dida.text import escape_controls

if TYPE_CHECKING:
    from dida.console.style import Page

REFRESH = 1.0
"""Seconds between two looks of `top`."""
DRAIN = 130.0
"""Seconds for the reply to `drain`: a worker gives its steps 120 (`dida.wire.runs`)."""


def _table(nodes: Sequence[dict[str, Any]], page: Page) -> list[str]:
    from dida.console.tables import NodeState, status_lines

    states = [
        NodeState(
            node["id"],
            node["role"],
            node["url"].removeprefix("http://"),
            node["state"],
            {name: value for name, value in node.items() if name not in ("state", "problem")} if "pid" in node else {},
            node.get("problem", ""),
        )
        for node in nodes
    ]
    groups = len({node["group"] for node in nodes if "group" in node}) > 1
    return status_lines(states, page.width, page.paint, groups)


@click.command()
@asks
def status(url: str | None, form: str) -> None:
    """Show each node's state and counters (verb: status)."""
    with system(url) as d:
        nodes = d.status()
    emit(form, {"nodes": nodes}, lambda page: _table(nodes, page), [node["id"] for node in nodes], "nodes")


@click.command()
@with_url
def top(url: str | None) -> None:
    """Monitor nodes and recent runs until Ctrl-C."""
    from dida.console.tables import runs_table
    from dida.protocols.clock import sleep
    from dida.wire.runs import ListRuns

    with system(url) as d:
        while True:
            nodes, runs = d.status(), d.runs(ListRuns(limit=15))["runs"]
            shown = page()
            click.clear()
            for line in (*_table(nodes, shown), "", *runs_table(runs, shown.width, shown.paint)):
                click.echo(line)
            sleep(REFRESH)


@click.command()
@asks
def workers(url: str | None, form: str) -> None:
    """List workers and their active steps (verb: workers)."""
    with system(url) as d:
        found = d.workers()
    rows = [["worker", "active", "ever", "url", "state"]]
    for each in found:
        state = "leaving" if each["leaving"] else "ready" if each["reachable"] else "silent"
        rows.append([each["id"], str(each["active"]), str(each["assigned"]), each["url"], state])
    emit(form, {"workers": found}, as_table(rows, (1, 2)), [each["id"] for each in found], "workers")


@click.command()
@asks
def operators(url: str | None, form: str) -> None:
    """List the operators that the workers have (verb: operators)."""
    with system(url) as d:
        found = d.operators()
    rows = [["operator", "workers", "file"]]
    rows += [[e["operator"], " ".join(e["workers"]) or "none", e.file or ""] for e in found]
    problems = [escape_controls(f"{e['operator']}: {e.problem}") for e in found if e.problem]
    if any(e.signature for e in found):
        more = [["signature", "summary"], *([e.signature or "", e.summary or ""] for e in found)]
        rows = [row + cells for row, cells in zip(rows, more, strict=True)]
    emit(
        form,
        {"operators": found},
        lambda page: [*as_table(rows)(page), *(["", *problems] if problems else [])],
        [each["operator"] for each in found],
        "operators",
    )


@click.command()
@click.argument("worker")
@asks
def drain(worker: str, url: str | None, form: str) -> None:
    """Stop a worker after its current steps (verb: drain)."""
    from dida.wire.runs import Drain

    with system(url) as d:
        nodes = {node["id"]: node for node in d.status()}
        if worker not in nodes or nodes[worker]["role"] != "worker":
            known = ", ".join(id for id, node in nodes.items() if node["role"] == "worker") or "none"
            raise DidaError(NO_SUCH_NODE, worker, f"the workers are {known}")
        reply = d.ask(nodes[worker]["url"], Drain(deadline=DRAIN))
    text = "has finished its steps" if reply.words == ("drained",) else "did not finish its steps in time"
    emit(form, {reply.words[0]: worker}, lambda page: [f"{worker} {text}"], [worker])
