"""Commands that start nodes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from attrs import frozen

from dida.base.addresses import Address
from dida.console import fields
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.node_spec import NodeSpec
from dida.console.puppetmaster.nodes import node_line
from dida.console.puppetmaster.refusals import same
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line


def begin_start(context: Context, line: Line, command: NodeSpec) -> None:
    """Start a node in the background, without holding up later commands."""

    async def start() -> None:
        context.named_by(command, line)
        node = await context.cluster.start(command)
        await node.settled.wait()

    context.work.begin(line, start())


@frozen
class NodeCommand(Command):
    """A command that starts a node. It does not wait for earlier commands, unless the id was used before."""

    may_lead = True
    id: fields.Id
    address: Annotated[Address, fields.address]

    @property
    def role(self) -> str:
        return self.name()

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return ()

    def at_once(self, context: Context) -> bool:
        return not context.cluster.nodes.knows(self)

    def check(self, state: ScriptState) -> None:
        state.start(self)

    async def execute(self, context: Context, line: Line) -> None:
        node = context.cluster.nodes.get(self.id)
        if node is not None and node.there and node.taken_up and same(self, node.command):
            context.say(node_line("there", node))
        else:
            context.cuts.check_start(self)
            begin_start(context, line, self)


@frozen
class SchedulerCommand(NodeCommand):
    usage = "scheduler ID URL"
    about = "start the scheduler"
    details = "A system has one. Client commands wait for it."
    examples = ("scheduler sc1 http://localhost:2000",)
    mode: Annotated[str, fields.scheduler_mode] = ""
    """The optional word after the URL. `standby` lets this scheduler run alongside another one.

    Some scripts have a number here, which is ignored.
    """


@frozen
class StorageCommand(NodeCommand):
    usage = "storage ID URL [GOSSIP_DELAY]"
    about = "start a storage node; the delay is in milliseconds"
    details = (
        "Replicas are numbered in the order of their commands; those before all other commands are the first members. "
        "The delay is the time before an update is sent on, in ms."
    )
    examples = ("storage s1 http://localhost:5001 100", "storage s2 localhost:5002 0")
    gossip_delay: fields.Milliseconds = 0


@frozen
class WorkerCommand(NodeCommand):
    usage = "worker ID URL [GOSSIP_DELAY]"
    about = "start a worker; the delay is in milliseconds"
    details = "The delay is the time before it forwards a request, in ms."
    examples = ("worker w1 http://localhost:4001 0",)
    gossip_delay: fields.Milliseconds = 0


@frozen
class HttpCommand(NodeCommand):
    usage = "http ID URL"
    about = "start a gateway: runs and records over HTTP"
    details = "The URL is for browsers and curl; /v1/openapi.json there describes what it takes."
    examples = ("http g1 http://localhost:8080",)
