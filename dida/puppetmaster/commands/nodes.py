"""Commands that start, end, pause and slow single nodes."""

from __future__ import annotations

from dida.console.commands import (
    CrashCommand,
    HttpCommand,
    NodeCommand,
    PauseCommand,
    RestartCommand,
    ResumeCommand,
    SchedulerCommand,
    SlowCommand,
    StopCommand,
    StorageCommand,
    WorkerCommand,
)
from dida.console.script import Line
from dida.console.style import ODD
from dida.puppetmaster.commands.base import Action
from dida.puppetmaster.context import Context
from dida.puppetmaster.nodes import Node
from dida.puppetmaster.refusals import CRASHED, DELAYED, STOPPED, no_delay, same
from dida.puppetmaster.script_state import ScriptState


def node_line(what: str, node: Node) -> str:
    """Return what happened to a node, in one line."""
    return f"{what:<8} {node.id:<6} {node.role:<10} {node.address}"


def begin_start(context: Context, line: Line, command: NodeCommand) -> None:
    """Start a node; the commands after it do not wait for that."""

    async def start() -> None:
        context.named_by(command, line)
        node = await context.cluster.start(command)
        await node.settled.wait()

    context.work.begin(line, start())


class StartNode(Action[SchedulerCommand | StorageCommand | WorkerCommand | HttpCommand]):
    """`scheduler`, `storage`, `worker`: start a node. At once, unless the id was used before."""

    def at_once(self, context: Context) -> bool:
        return not context.cluster.nodes.knows(self.command)

    def check(self, state: ScriptState) -> None:
        state.start(self.command)

    async def run(self, context: Context) -> None:
        node = context.cluster.nodes.get(self.command.id)
        if node is not None and node.there and node.taken_up and same(self.command, node.command):
            context.say(node_line("there", node))
        else:
            begin_start(context, self.line, self.command)


class Crash(Action[CrashCommand]):
    """`crash`: kill a node at once."""

    def check(self, state: ScriptState) -> None:
        state.end(self.command.id, CRASHED)

    async def run(self, context: Context) -> None:
        node = context.cluster.nodes.running(self.command.id)
        await context.cluster.crash(node.id)
        context.say(context.output.page.paint.word(ODD, node_line("crashed", node)))


class Stop(Action[StopCommand]):
    """`stop`: end a node in order."""

    def check(self, state: ScriptState) -> None:
        state.end(self.command.id, STOPPED)

    async def run(self, context: Context) -> None:
        node = context.cluster.nodes.running(self.command.id)
        await context.cluster.stop(node.id)
        context.say(node_line("stopped", node))


class PauseOrResume(Action[PauseCommand | ResumeCommand]):
    """`pause`, `resume`: stop a node's process, or continue it."""

    def check(self, state: ScriptState) -> None:
        state.node(self.command.id)

    async def run(self, context: Context) -> None:
        paused = isinstance(self.command, PauseCommand)
        await context.cluster.pause(self.command.id, paused)
        context.say(node_line("paused" if paused else "resumed", context.cluster.nodes[self.command.id]))


class Slow(Action[SlowCommand]):
    """`slow`: set a node's gossip delay."""

    def check(self, state: ScriptState) -> None:
        role = state.node(self.command.id).role
        if role not in DELAYED:
            raise no_delay(self.command.id, role)

    async def run(self, context: Context) -> None:
        id, milliseconds = self.command.id, self.command.milliseconds
        await context.cluster.slow(id, milliseconds)
        context.say(f"slowed   {id:<6} gossip delay {milliseconds} ms")


class Restart(Action[RestartCommand]):
    """`restart`: kill a node, if it runs, and start it again."""

    def check(self, state: ScriptState) -> None:
        if self.command.id not in state.gone:
            state.node(self.command.id)

    def needs_nodes(self, context: Context) -> bool:
        """Return False for a node that is down: others may wait for it, when all have crashed."""
        node = context.cluster.nodes.get(self.command.id)
        return node is None or node.there

    async def run(self, context: Context) -> None:
        begin_start(context, self.line, await context.cluster.kill_for_restart(self.command.id, self.command.fresh))
