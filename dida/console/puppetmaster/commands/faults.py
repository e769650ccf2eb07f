"""Console commands for experiments with faults: they trace, crash, stop, pause, slow and restart nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Annotated, ClassVar, Self

from attrs import frozen

from dida.console import fields
from dida.console.puppetmaster.commands.base import Command, Execution
from dida.console.puppetmaster.commands.nodes import begin_start
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.nodes import READY, node_line
from dida.console.puppetmaster.refusals import CRASHED, ROLES_WITH_GOSSIP_DELAY, STOPPED, no_delay, no_failpoints
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.style import ODD
from dida.console.syntax import Line
from dida.console.tables import counted
from dida.errors import UserError, shown
from dida.protocols.replication.failpoints import FAILPOINTS, MAX_COUNT, CrashAt, check_name


@frozen
class DebugCommand(Command):
    usage = "debug"
    about = "show the records that workers output"
    details = "Workers that start later report, too."
    examples = ("debug",)
    may_lead = True

    def prepare(self, context: Context, line: Line) -> Execution:
        """Turn debug mode on, and note the workers started so far. Later workers report once they are ready."""
        return partial(self._switch_on, context, [worker.id for worker in context.cluster.debug_on()])

    async def _switch_on(self, context: Context, ids: list[str]) -> None:
        nodes = context.cluster.nodes
        workers = [node for id in ids if (node := nodes[id]).state == READY]
        if not workers:
            context.say("debug on: workers started from now on report, too")
            return
        urls = await context.cluster.debug(workers)
        context.say(f"debug    {counted(len(urls), 'worker')} reporting outputs to {', '.join(sorted(set(urls)))}")


def _crash_at(word: str) -> CrashAt:
    name, sign, count = word.partition("@")
    if sign and not (count.isascii() and count.isdigit() and len(count) < 12 and 1 <= int(count) <= MAX_COUNT):
        raise UserError(f"invalid count {shown(count)}: write NAME@N with an N from 1, as in prepare.send@2")
    return CrashAt(failpoint=check_name(name), count=int(count or 1))


@frozen
class CrashCommand(Command):
    usage = "crash ID [at NAME[@N]]"
    about = "kill a node without clean-up: at once, or at a failpoint"
    details = (
        "Like a power cut: the other nodes have to detect it. The node can be started again with its id. With at, the "
        "script goes on, and the storage node dies when it reaches that step of a message for the N-th time from now."
    )
    examples = ("crash s1", "crash s4 at prepare.answered@3")
    suggested_for = ("kill",)
    id: fields.Id
    at: CrashAt | None = None

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        if len(words) == 1:
            return cls(fields.node_id(words[0]))
        has_at = len(words) > 1 and words[1].lower() == "at"
        if not (has_at and len(words) == 3):
            expected = "crash ID at NAME[@N]" if has_at else "crash ID"
            raise UserError(f"expected {expected}, got {counted(len(words), 'word')} after {name}")
        return cls(fields.node_id(words[0]), _crash_at(words[2]))

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return {"ID": super().completions(context, "ID", prefix), "at": ["at"], "NAME": FAILPOINTS}.get(place, ())

    def check(self, state: ScriptState) -> None:
        if self.at is None:
            state.end(self.id, CRASHED)
        elif (role := state.node(self.id).role) != "storage":
            raise no_failpoints(self.id, role)
        else:
            state.doomed.add(self.id)

    async def execute(self, context: Context, line: Line) -> None:
        node = context.cluster.nodes.running(self.id)
        if self.at is not None:
            await context.crashes.arm(line, node, self.at)
            return
        await context.cluster.crash(node.id)
        context.say(context.output.page.paint.word(ODD, node_line("crashed", node)))


@frozen
class StopCommand(Command):
    usage = "stop ID"
    about = "shut a node down gracefully"
    details = (
        "A worker finishes its steps, a storage node hands over its state; the others know that it leaves. The node "
        "can be started again with its id."
    )
    examples = ("stop w1",)
    id: fields.Id

    def check(self, state: ScriptState) -> None:
        state.end(self.id, STOPPED)

    async def execute(self, context: Context, line: Line) -> None:
        node = context.cluster.nodes.running(self.id)
        await context.cluster.stop(node.id)
        context.say(node_line("stopped", node))


@frozen
class PauseCommand(Command):
    usage = "pause ID"
    about = "stop a node's process (SIGSTOP) until resume"
    details = "The other nodes consider it dead after a while."
    examples = ("pause s1",)
    pauses: ClassVar[bool] = True
    id: fields.Id

    def check(self, state: ScriptState) -> None:
        state.node(self.id)

    async def execute(self, context: Context, line: Line) -> None:
        await context.cluster.pause(self.id, self.pauses)
        node, state = context.cluster.nodes[self.id], "paused" if self.pauses else "resumed"
        context.say(node_line(state, node))
        context.monitors.note(node, f"is {state}")


@frozen
class ResumeCommand(PauseCommand):
    usage = "resume ID"
    about = "continue a paused node (SIGCONT)"
    details = "It finds out whether the others considered it dead."
    examples = ("resume s1",)
    pauses = False


@frozen
class SlowCommand(Command):
    usage = "slow ID MS"
    about = "set a node's gossip delay, in milliseconds"
    details = "For storage nodes and workers. A restart brings back the delay of the node's command."
    examples = ("slow s1 500",)
    id: fields.Id
    milliseconds: fields.Milliseconds

    def check(self, state: ScriptState) -> None:
        role = state.node(self.id).role
        if role not in ROLES_WITH_GOSSIP_DELAY:
            raise no_delay(self.id, role)

    async def execute(self, context: Context, line: Line) -> None:
        id, milliseconds = self.id, self.milliseconds
        await context.cluster.slow(id, milliseconds)
        context.say(f"slowed   {id:<6} gossip delay {milliseconds} ms")


@frozen
class RestartCommand(Command):
    usage = "restart ID [--fresh]"
    about = "kill a node, if it runs, and start it again; --fresh: with an empty data folder"
    details = "It keeps its id, address and replica number."
    examples = ("restart s1",)
    id: fields.Id
    fresh: Annotated[bool, partial(fields.flag, "--fresh")] = False

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return [node.id for node in context.cluster.nodes.named()]

    def check(self, state: ScriptState) -> None:
        state.restart(self.id)

    def needs_nodes(self, context: Context) -> bool:
        """Return True if the restart should first wait for the other nodes to be ready.

        It does not wait if this node is down. After all nodes have crashed, the others may be waiting for this one.
        """
        node = context.cluster.nodes.get(self.id)
        return node is None or node.there

    async def execute(self, context: Context, line: Line) -> None:
        if node := context.cluster.nodes.get(self.id):
            context.cuts.check_start(node.command)
        begin_start(context, line, await context.cluster.kill_for_restart(self.id, self.fresh))
