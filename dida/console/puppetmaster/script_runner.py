"""Executes the console's commands in order, while nodes start and runs proceed in the background.

A command that starts a node with a new id is executed at once. Most other commands are queued, and are executed one
after the other. A queued command normally waits until the nodes named before it are ready or have failed.

The next queued command may begin when `populate` has written its data, or when `client` has a run id from the
scheduler. So a run sees the data of earlier `populate` commands. A `crash` comes after earlier runs have begun, not
after they have finished. Of a `map`, only the first run needs to have begun. The result of a run is shown when it
finishes.

A few commands, such as `wait` and `cut`, hold up everything after them, even the start of a node. What each command
does is in `dida.console.puppetmaster.commands`.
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
    """Executes script lines on a cluster and prints their results. It also listens to the cluster's node events."""

    def __init__(self, make_cluster: Callable[[ScriptRunner], Cluster], folders: Sequence[str], output: Output) -> None:
        """`make_cluster` is called with this runner as the listener for node events, and returns the cluster."""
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
        """Declare a script's initial nodes to the cluster in advance, so that they know each other from the start."""
        self.cluster.plan(first_members(lines))

    async def play(self, line: Line) -> None:
        """Start or queue a line's command, and return when the caller may submit the next line."""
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
        """Queue a command that starts the sequence diagram, to run before `line`.

        The diagram starts once all nodes that were launched so far are ready or have failed.
        """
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
        """Wait for the queued commands, and then for the runs. A run that outlasts the deadline fails its line."""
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
        """Cancel the remaining work, and heal all network cuts. Interrupted runs count as failed."""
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
