"""Commands for experiments with the network: `cut`, `heal` and `expect-view`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Self

from attrs import frozen
from twisted.internet.task import deferLater

from dida.console import fields
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.commands.expectations import POLL_INTERVAL
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.line_work import all_of
from dida.console.puppetmaster.nodes import Node
from dida.console.puppetmaster.refusals import CUTTABLE, check_cut, check_storage
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.style import ODD
from dida.console.syntax import Line
from dida.errors import DidaError, UserError, plain
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Status

STATUS_TIME = 3.0


def _ids(words: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(fields.node_id, words)))


@frozen
class CutCommand(Command):
    usage = "cut ID… from ID…"
    about = "cut the network between two sets of nodes, until heal"
    details = (
        "For storage nodes, workers and schedulers. Their messages wait, and clients still reach them all. Cuts add "
        "up. A cut can make nodes discard updates, so with --attach it needs --allow-cuts."
    )
    examples = ("cut s1 from s2 s3", "cut w1 from sc1")
    suggested_for = ("partition", "isolate")
    holds_starts = True
    left: tuple[str, ...]
    right: tuple[str, ...]

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        places = [at for at in range(1, len(words) - 1) if words[at].lower() == "from"]
        if not places:
            raise UserError(f"expected {cls.usage}, as in {cls.examples[0]}")
        if len(places) > 1:
            raise UserError("it is unclear which from divides the sides: put a node of that name first or last")

        left, right = _ids(words[: places[0]]), _ids(words[places[0] + 1 :])
        if both := [id for id in left if id in right]:
            raise UserError(f"{both[0]} is on both sides: name it once")
        return cls(left, right)

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return [*context.cluster.nodes.running_ids(*CUTTABLE), "from"]

    def check(self, state: ScriptState) -> None:
        nodes = [state.node(id) for id in (*self.left, *self.right)]
        check_cut(nodes, state.allows_cuts)
        state.cut += nodes

    async def execute(self, context: Context, line: Line) -> None:
        running = context.cluster.nodes.running
        await context.cuts.cut(line, list(map(running, self.left)), list(map(running, self.right)))
        context.say(context.output.page.paint.word(ODD, f"cut      {' '.join(self.left)} from {' '.join(self.right)}"))


@frozen
class HealCommand(Command):
    usage = "heal"
    about = "end all cuts"
    details = "It does not wait until the storage nodes serve together again; expect-view does."
    examples = ("heal",)
    holds_starts = True

    def needs_nodes(self, context: Context) -> bool:
        """Return False, since a cut may be what keeps a new node from becoming ready."""
        return False

    def check(self, state: ScriptState) -> None:
        state.cut.clear()

    async def execute(self, context: Context, line: Line) -> None:
        had_cuts = await context.cuts.heal()
        context.say("healed   all cuts" if had_cuts else "healed   nothing, since there was no cut")


@frozen
class _View:
    """The fields of a storage node's status that describe its membership view: the nodes that it serves with."""

    ready: bool
    view: int
    alive: tuple[str, ...]
    lineage: str = ""

    def __str__(self) -> str:
        if not self.alive:
            return "is in no view"
        verb = "serves" if self.ready else "does not serve"
        return f"{verb} in view {self.view}: {' '.join(self.alive)}"


async def _view_of(context: Context, node: Node) -> _View | str:
    """Ask a storage node for its membership view. Return the view, or a text that says why it is unknown."""
    try:
        reply = await context.cluster.calls.tell(node, Status(deadline=STATUS_TIME))
        return grammar.structure(reply.object, _View)
    except DidaError as problem:
        return f"does not answer: {plain(problem)}"


@frozen
class ExpectViewCommand(Command):
    usage = "expect-view ID…"
    about = "wait until exactly these storage nodes serve together"
    details = "It fails after --deadline, and then shows what each storage node sees."
    examples = ("expect-view s2 s3",)
    holds_starts = True
    ids: tuple[str, ...]

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        if not words:
            raise UserError(f"expected {cls.usage}, got 0 words after {name}")
        return cls(_ids(words))

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return context.cluster.nodes.running_ids("storage")

    def check(self, state: ScriptState) -> None:
        for id in self.ids:
            check_storage(state.node(id))

    async def execute(self, context: Context, line: Line) -> None:
        cluster = context.cluster
        began = cluster.reactor.seconds()
        while (view := await self._common_view(context)) is None:
            if cluster.reactor.seconds() - began >= cluster.deadline:
                ids = cluster.nodes.running_ids("storage")
                views = await all_of(_view_of(context, cluster.nodes[id]) for id in ids)
                seen = [f"{id} {each}" for id, each in zip(ids, views, strict=True)]
                raise UserError("\n".join([f"not within {cluster.deadline:g} s", *seen]))
            await deferLater(cluster.reactor, POLL_INTERVAL)

        milliseconds = (cluster.reactor.seconds() - began) * 1000
        context.say(f"expected view {view.view}: {' '.join(self.ids)}  {milliseconds:.0f} ms")

    async def _common_view(self, context: Context) -> _View | None:
        nodes = [context.cluster.nodes.running(id) for id in self.ids]
        for node in nodes:
            check_storage(node.command)

        view, *rivals = set(await all_of(_view_of(context, node) for node in nodes))
        if isinstance(view, _View) and view.ready and set(view.alive) == set(self.ids) and not rivals:
            return view
        return None
