"""Commands that ask the system and show the answers: `status`, `listServer`, `listGlobal`, `runs`.

Each prints a table for people or, with `--json`, one line of JSON for programs.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from attrs import evolve, frozen

from dida.console import fields
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.line_work import all_of
from dida.console.puppetmaster.nodes import Node
from dida.console.puppetmaster.refusals import no_records
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.style import ODD, STRONG
from dida.console.syntax import Line
from dida.console.tables import (
    NodeState,
    Records,
    global_rows,
    held_versions,
    newest_rows,
    printable,
    record_rows,
    runs_table,
    status_lines,
    table,
)
from dida.errors import DidaError, UserError, plain
from dida.protocols.wire import messages as wire
from dida.protocols.wire.runs import ListRuns
from dida.protocols.wire.status import StorageStatus, read_as

STATUS_TIMEOUT = 5.0
"""The timeout in seconds for a node's status, or for a page of its records. A paused node never answers."""


@frozen
class StatusCommand(Command):
    usage = "status [--json]"
    about = "show the state of every node"
    details = (
        "A table: the nodes that each considers alive or dead, its view, how many of its updates others still lack "
        "(lag), its counters. --json prints all of it on one line."
    )
    examples = ("status", "status --json")
    json: fields.JsonFlag = False

    async def execute(self, context: Context, line: Line) -> None:
        nodes = context.cluster.nodes.named()
        if not nodes:
            raise UserError("no node was started yet")
        states = await all_of(_state_of(context, node) for node in nodes)
        if self.json:
            _say_json(context, nodes=[_state_object(state) for state in states])
            return
        groups = len({state.fields["group"] for state in states if "group" in state.fields}) > 1
        paused = {node.id for node in nodes if node.paused and node.there}
        rows = [evolve(state, state="paused") if state.id in paused else state for state in states]
        page = context.output.page
        context.say(*status_lines(rows, page.width, page.paint, groups))
        context.say(*(f"  {text}" for text in context.cuts.descriptions()))


@frozen
class ListServerCommand(Command):
    usage = "listServer ID [--json]"
    about = "list the records of one storage node"
    details = "The newest version of a record has a star. --json prints one line."
    examples = ("listServer s1", "listServer s1 --json")
    id: fields.Id
    json: fields.JsonFlag = False

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return [node.id for node in context.cluster.nodes.named("storage") if node.there]

    def check(self, state: ScriptState) -> None:
        id = self.id
        if (role := state.node(id).role) != "storage":
            raise no_records(id, role)

    async def execute(self, context: Context, line: Line) -> None:
        id = self.id
        records = await context.cluster.calls.records(context.cluster.nodes.running(id), STATUS_TIMEOUT)
        if self.json:
            _say_json(context, node=id, records=records)
            return
        context.say(context.output.page.paint(STRONG, f"records on {id}:"))
        _say_records(context, record_rows(records))


@frozen
class ListGlobalCommand(Command):
    usage = "listGlobal [--json]"
    about = "list the records of the whole system"
    details = "Each version once, with the nodes that have it; the newest has a star. --json prints one line."
    examples = ("listGlobal", "listGlobal --json")
    requires = ("storage",)
    json: fields.JsonFlag = False

    async def execute(self, context: Context, line: Line) -> None:
        nodes = context.cluster.nodes.reachable("storage")
        answers = await all_of(_held_by(context, node) for node in nodes)
        held_by = {node.id: answer for node, answer in zip(nodes, answers, strict=True)}
        silent = {id: plain(answer) for id, answer in held_by.items() if isinstance(answer, DidaError)}
        found = {id: answer[0] for id, answer in held_by.items() if not isinstance(answer, DidaError)}
        groups = {id: answer[1] for id, answer in held_by.items() if not isinstance(answer, DidaError)}
        if not found:
            problems = "; ".join(f"{id}: {problem}" for id, problem in silent.items())
            raise UserError(f"no storage node answers: {problems}")
        held = held_versions(found, groups)
        if self.json:
            json_fields = ("key", "version", "value", "newest", "on", "group")
            records = [{name: getattr(each, name) for name in json_fields} for each in held]
            _say_json(context, records=records, **({"silent": silent} if silent else {}))
            return
        context.say(context.output.page.paint(STRONG, f"records on {', '.join(found)}:"))
        _say_records(context, global_rows(held, len(set(groups.values())) > 1))
        for id, problem in silent.items():
            context.say(context.output.page.paint(ODD, printable(f"  missing {id}: {problem}")))


@frozen
class ListRunsCommand(Command):
    usage = "runs [--json]"
    about = "list the runs that the scheduler knows, newest first"
    details = "The scheduler's runs, the newest first. --json prints one line."
    examples = ("runs", "runs --json")
    requires = ("scheduler",)
    json: fields.JsonFlag = False

    async def execute(self, context: Context, line: Line) -> None:
        runs: list[dict[str, Any]] = []
        cursor: str | None = ""
        while cursor is not None:
            found = (await context.cluster.scheduler.ask(ListRuns(from_=cursor))).object
            runs += found.get("runs", [])
            cursor = found.get("next")
        page = context.output.page
        if self.json:
            _say_json(context, runs=runs)
        else:
            context.say(*runs_table(runs, page.width, page.paint) if runs else ["  none"])


async def _state_of(context: Context, node: Node) -> NodeState:
    json_fields: Mapping[str, Any] = {}
    problem = node.problem
    if node.there:
        try:
            json_fields = (await context.cluster.calls.tell(node, wire.Status(deadline=STATUS_TIMEOUT))).object
        except DidaError as error:
            problem = plain(error)
    return NodeState(node.id, node.role, str(node.address), node.state, json_fields, problem)


async def _held_by(context: Context, node: Node) -> tuple[Records, int] | DidaError:
    """Return a storage node's records and the number of its replica group, or the error if it does not answer."""
    try:
        records = await context.cluster.calls.records(node, STATUS_TIMEOUT)
        status = await context.cluster.calls.tell(node, wire.Status(deadline=STATUS_TIMEOUT))
    except DidaError as problem:
        return problem
    return records, read_as(StorageStatus, status.object).group or 1


def _state_object(state: NodeState) -> dict[str, Any]:
    known = {"id": state.id, "role": state.role, "url": f"http://{state.address}", "state": state.state}
    return {**state.fields, **known, **({"problem": state.problem} if state.problem else {})}


def _say_records(context: Context, rows: list[list[str]]) -> None:
    page = context.output.page
    context.say(*table(rows, page.width, page.paint, newest_rows(rows)) if len(rows) > 1 else ["  none"])


def _say_json(context: Context, **json_fields: object) -> None:
    context.say(json.dumps(json_fields, default=str))
