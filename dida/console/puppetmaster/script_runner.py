"""Executes commands: the next one does not wait for the effect of the one before, and yet none is lost.

The order that is kept: node commands start at once, and only the commands that need a node wait for it. All others are
executed one after the other, each when the nodes named before it are settled: a populate is executed when the data is
written, a client when the scheduler has given a run id (so a client sees the data of the populates before it, and a
crash comes after the runs before it have begun, not after they have ended), the others when they are answered. A wait
holds everything after it, and begins when the commands before it are executed. The result of a run is shown when it
ends. What each command does is in `dida.console.puppetmaster.commands`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from twisted.internet.defer import CancelledError, Deferred, succeed

from dida.console.puppetmaster.armed_crashes import ArmedCrashes
from dida.console.puppetmaster.client_runs import ClientRuns
from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.commands.base import Execution, command_of
from dida.console.puppetmaster.console_storage import ConsoleStorage
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.cuts import NetworkCuts
from dida.console.puppetmaster.line_work import LineWork, Output, copied
from dida.console.puppetmaster.monitoring.monitors import Monitors
from dida.console.puppetmaster.nodes import Node
from dida.console.puppetmaster.reunion import await_reunion
from dida.console.puppetmaster.script import first_members
from dida.console.style import GOOD, ODD
from dida.console.syntax import Line
from dida.console.tables import printable
from dida.errors import UserError


class ScriptRunner:
    """Executes lines on a cluster, and prints what comes of them. It is the cluster's listener."""

    def __init__(self, make_cluster: Callable[[ScriptRunner], Cluster], folders: Sequence[str], output: Output) -> None:
        """`make_cluster` makes the cluster, given its listener."""
        self.cluster = make_cluster(self)
        self.output = output
        self.folders = folders
        self.work = LineWork(output)
        storage = ConsoleStorage(self.cluster, output)
        runs = ClientRuns(self.cluster, storage)
        self.monitors = Monitors(self.cluster, output)
        crashes = ArmedCrashes(self.cluster, output, self.work)
        cuts = NetworkCuts(self.cluster, self.work, self.monitors)
        storage.probing = self.monitors.probing
        self.context = Context(self.cluster, output, folders, self.work, storage, runs, self.monitors, crashes, cuts)
        self._queued: Deferred[None] = succeed(None)
        """Fires when all queued commands are executed."""
        self._closed = False

    def plan(self, lines: Iterable[Line]) -> None:
        """Announce a script: the nodes of its leading block know each other from the start."""
        self.cluster.plan(first_members(lines))

    async def play(self, line: Line) -> None:
        """Execute one line; return when the next one may be given."""
        self.work.counts.commands += 1
        command = command_of(line)
        try:
            execute = command.prepare(self.context, line)
        except UserError as problem:
            self.work.fail(line, str(problem))
            return
        if command.at_once(self.context):
            self.work.begin(line, execute())
        elif command.holds:
            await copied(self._queued)
            await execute()
        elif command.holds_starts:
            await copied(self._queued)
            await self._await(self._queue(line, execute, partial(command.needs_nodes, self.context)))
        else:
            self._queue(line, execute, partial(command.needs_nodes, self.context))

    async def _await(self, work: Deferred[None]) -> None:
        """Wait for a command. Raises CancelledError after Ctrl-C, or if the session is ending."""
        try:
            if not self._closed:
                await copied(work)
        finally:
            work.cancel()
        if self._closed:
            raise CancelledError

    def begin_drawing(self, line: Line) -> None:
        """Let the diagram begin before a line, once the nodes that have been named are ready."""
        self._queue(line, self.monitors.begin_drawing, lambda: True)

    def _queue(self, line: Line, execute: Execution, needs_nodes: Callable[[], bool]) -> Deferred[None]:
        before = self._queued
        ids = [node.id for node in self.cluster.nodes.named()]

        async def in_turn() -> None:
            await copied(before)
            if needs_nodes():
                for id in ids:  # a node may have been started again meanwhile
                    await self.cluster.nodes[id].settled.wait()
            await execute()

        work = self.work.begin(line, in_turn())
        self._queued = copied(work)
        return work

    async def finish(self) -> None:
        """Wait for the commands, then for the runs; runs that go on at the deadline have failed."""
        for node in self.cluster.nodes.named():
            await node.settled.wait()
        await copied(self._queued)
        self.context.runs.finishing = True
        deadline = self.cluster.deadline
        problem = f"still running {deadline:g} s after the script ended"
        late = self.cluster.reactor.callLater(deadline, self.work.cancel, problem)
        await self.work.wait()
        if late.active():
            late.cancel()
        await self.context.crashes.finish()

    async def close(self) -> None:
        """Cancel what still goes on; runs that are cut off have failed."""
        self._closed = True
        self.work.cancel("interrupted by the puppetmaster's shutdown", lambda line: command_of(line).starts_runs)
        self.work.close()
        self.context.storage.close()
        await self.context.crashes.close()
        await self.monitors.hide()
        await self.context.cuts.heal()
        if self.context.cuts.has_split_storage:
            for text in await await_reunion(self.cluster):
                self.output.say(self.output.page.paint(ODD, printable(f"note: {text}")))

    # --- what happens to nodes --------------------------------------------------------------------

    def node_ready(self, node: Node, seconds: float) -> None:
        if self._closed:
            return
        text = f"ready    {node.id:<6} {node.role:<10} {node.address!s:<22} {seconds:6.2f} s"
        self.output.say(self.output.page.paint.word(GOOD, text))
        if node.replica:
            self.context.storage.add(node)

    def node_failed(self, node: Node) -> None:
        line = self.context.line_of(node.command)
        assert line is not None, "a command has started it"
        self.work.fail(line, node.problem)

    def node_lost(self, node: Node) -> None:
        line = self.context.line_of(node.command)
        text = f"{node.id} has ended unexpectedly: {node.problem}"
        if line is None:  # it ran before the puppetmaster
            self.output.say(self.output.page.paint(ODD, printable(f"note: {text}")))
        else:
            self.work.fail(line, text)

    def queued_commands(self) -> Deferred[None]:
        return copied(self._queued)

    def trouble(self, text: str) -> None:
        self.output.say(printable(text))
