"""Monitors all nodes of a session, for the command `monitor` and for `--diagram`.

Events are shown in rounds. When some have arrived, every node is asked for what it has so far. After the replies,
nothing earlier than those events can still be on its way, so they are shown in the order of their times.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

from msgspec.structs import replace
from twisted.internet import defer
from twisted.internet.defer import Deferred, DeferredList, DeferredLock
from twisted.internet.task import deferLater
from twisted.logger import Logger

from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.line_work import Output, copied
from dida.console.puppetmaster.monitoring.diagram import Diagram
from dida.console.puppetmaster.monitoring.feed import Feed, explain
from dida.console.puppetmaster.monitoring.timeline import CUT, HEALED, SIGNALLED, SKIPPED, STARTED, Timeline
from dida.console.puppetmaster.nodes import READY, Node
from dida.console.style import ODD
from dida.errors import FORBIDDEN, DidaError, UserError
from dida.process.clock import time_of_day
from dida.protocols.monitor.meaning import printable
from dida.protocols.monitor.text import line_of
from dida.protocols.wire.monitor import CLIENT, DEFAULT_TOPICS, REPLY, REQUEST, VIEWS, Event

ROUND_TIMEOUT = 1.0
"""The seconds to wait for replies when all nodes are polled. Events that come later are shown out of order."""
START_TIMEOUT = 5.0
"""The most seconds that a command waits for a node to start recording its messages."""

_log = Logger("dida.puppetmaster.monitors")


class Monitors:
    """Collects the events of the nodes, except gateways, to print them or to draw them in a diagram.

    It is connected to the nodes only while their events are needed.
    """

    def __init__(self, cluster: Cluster, output: Output) -> None:
        self.diagram: Diagram | None = None
        self.is_output_behind: Callable[[], bool] = lambda: False
        """Returns True while so much of the console's output is unread that events are skipped."""
        self._cluster = cluster
        self._output = output
        self._feeds: dict[Node, Feed] = {}
        self._topics: frozenset[str] = frozenset()
        self._timeline = Timeline()
        self._rounds = DeferredLock()
        self._is_printing = False
        self._is_drawing = False
        self._has_chosen = False
        """True once `monitor` or `unmonitor` has determined which part of the script the diagram covers."""
        self._skipped = 0
        self._explained: set[tuple[str, str]] = set()
        self._forbidden: list[str] = []
        self._separated: set[tuple[str, str]] = set()
        """The (sender, receiver) pairs of node ids between which the network is cut."""
        self._probe = ""
        """The text of the request that the console is sending on its own behalf, which the diagram omits."""
        self._probed: set[str] = set()
        """The ids of the nodes that have received the console's own request (`_probe`) and not yet replied."""
        cluster.on_ready = self._on_ready

    # --- commands -------------------------------------------------------------------------------

    async def show(self, topics: frozenset[str]) -> int:
        """Print the events of these topics from now on, and return the number of nodes that are monitored.

        Raises UserError if a node does not permit that.
        """
        await self._round()
        if self.diagram is not None and not self._has_chosen:
            self.diagram.clear()
        self._has_chosen = self._is_printing = True
        self._forbidden.clear()
        await self._follow(topics)
        if self._forbidden:
            await self.hide()
            raise UserError(self._forbidden[0])
        return sum(feed.node.state == READY and not feed.is_refused for feed in self._feeds.values())

    async def hide(self) -> None:
        """Show what has happened until now, and stop monitoring."""
        await self._round()
        self._has_chosen = True
        self._topics = frozenset()
        feeds, self._feeds = self._feeds, {}
        self._release(self._timeline.waiting())
        self._say_skipped()
        self._is_printing = False
        for feed in feeds.values():
            await feed.close()

    async def begin_drawing(self) -> None:
        """Start adding events to the diagram. Call this once the initial nodes have started."""
        await self._round()
        self._is_drawing = True
        if not self._has_chosen:
            await self._follow(DEFAULT_TOPICS)
        self._add_lifelines(self._feeds)

    def note(self, node: Node, text: str, kind: str = SIGNALLED) -> None:
        """Show something that the console has done to a node."""
        if self._topics:
            self._on_events(node, [Event(time_of_day(), VIEWS, kind, node.id, "", text)])

    # --- cuts and probes ------------------------------------------------------------------------

    async def on_cut(self, pairs: Iterable[tuple[str, str]], description: str) -> None:
        """Record an event for a network cut that is about to separate these (sender, receiver) pairs."""
        self._separated.update(pairs)
        await self._round()
        self._mark(CUT, description)

    def on_failed_cut(self, remaining: Iterable[tuple[str, str]]) -> None:
        """Record an event for a cut that was rolled back, so that only the `remaining` pairs are separated."""
        self._separated = set(remaining)
        self._mark(HEALED, "is as before, since the cut has failed")

    async def on_heal(self) -> None:
        """Record an event for the healing of all network cuts, which is about to happen."""
        await self._round()
        self._separated.clear()
        self._mark(HEALED, "is healed")

    def _mark(self, kind: str, text: str) -> None:
        if self._topics:
            self._add("", [Event(time_of_day(), VIEWS, kind, "the network", "", text)])

    def _may_be_held(self, node: Node, event: Event) -> bool:
        """Return True if the event is a message that `node` has sent across a network cut.

        The cut may have blocked the message, or the message may have arrived just before the cut began. Only the
        receiver knows which, so the sender's report is dropped.
        """
        is_sent = event.sender == node.id and event.kind in (REQUEST, REPLY)
        return is_sent and (event.sender, event.receiver) in self._separated

    @asynccontextmanager
    async def probing(self, request: str) -> AsyncIterator[None]:
        """Keep a request such as `read 13` out of the diagram, since the script has not asked for it."""
        if self.diagram is None:
            yield
            return
        await self._round()
        self._probe = request
        try:
            yield
        finally:
            await self._round()
            self._probe = ""
            self._probed.clear()

    def _skip_probe(self, event: Event) -> bool:
        if self._probe and event.sender == CLIENT and event.text.partition(", after ")[0] == self._probe:
            self._probed.add(event.receiver)
            return True
        if event.receiver == CLIENT and event.sender in self._probed:
            self._probed.remove(event.sender)
            return True
        return False

    # --- feeds ----------------------------------------------------------------------------------

    async def _follow(self, topics: frozenset[str]) -> None:
        self._topics = topics
        starts = []
        for feed in self._feeds.values():
            feed.topics = topics
            starts.append((feed.node, feed.fetch()))
        ready = [node for node in self._cluster.nodes.named() if node.state == READY and node.role != "http"]
        starts += [(node, self._open(node)) for node in ready if node not in self._feeds]
        self._add_lifelines(self._feeds)
        await self._wait([start for node, start in starts if not node.paused], START_TIMEOUT)

    async def _on_ready(self, node: Node) -> None:
        if not self._topics or node.role == "http" or node in self._feeds:
            return
        for ended in [each for each in self._feeds if each.id == node.id]:
            await self._feeds.pop(ended).close()
        self.note(node, "is ready", STARTED)
        self._add_lifelines([node])
        await self._wait([self._open(node)], START_TIMEOUT)

    def _open(self, node: Node) -> Deferred[None]:
        feed = self._feeds[node] = Feed(self._cluster.reactor, node, self._topics, self._on_events, self._on_problem)
        return feed.start()

    def _add_lifelines(self, nodes: Iterable[Node]) -> None:
        if self.diagram is not None and self._is_drawing:
            self.diagram.roles.update({node.id: node.role for node in nodes if node.state == READY})

    def _on_problem(self, node: Node, problem: DidaError) -> None:
        text = printable(explain(node, problem))
        if problem.code == FORBIDDEN:
            self._forbidden.append(text)
        if (node.id, problem.code) not in self._explained:
            self._explained.add((node.id, problem.code))
            self._output.say(self._output.page.paint(ODD, f"note: {text}"))

    async def _wait(self, replies: list[Deferred[None]], seconds: float) -> None:
        with suppress(defer.TimeoutError):
            await copied(DeferredList(replies)).addTimeout(seconds, self._cluster.reactor)

    # --- rounds ---------------------------------------------------------------------------------

    def _on_events(self, node: Node, events: Sequence[Event]) -> None:
        self._add(node.id, [event for event in events if not self._may_be_held(node, event)])

    def _add(self, reporter: str, events: Sequence[Event]) -> None:
        self._timeline.add(reporter, events)
        if not self._rounds.locked:
            showing = Deferred.fromCoroutine(self._show_all())
            showing.addErrback(lambda failure: _log.failure("cannot show the nodes' messages", failure))

    async def _show_all(self) -> None:
        async with self._rounds:
            await deferLater(self._cluster.reactor, 0)  # not from within a feed's own callback
            while (due := self._timeline.waiting()) and not self._rounds.waiting:
                await self._fetch_all()
                self._release(due)

    async def _round(self) -> None:
        """Poll the nodes for their events up to now, and show all that have arrived."""
        async with self._rounds:
            await self._fetch_all()
            self._release(self._timeline.waiting())

    async def _fetch_all(self) -> None:
        feeds = [feed for feed in self._feeds.values() if not (feed.is_fetching or feed.node.paused)]
        await self._wait([feed.fetch() for feed in feeds], ROUND_TIMEOUT)

    def _release(self, due: dict[str, int]) -> None:
        ids = {str(node.address): node.id for node in self._cluster.nodes}
        for reported in self._timeline.take(due):
            sender = printable(ids.get(reported.sender, reported.sender))
            receiver = printable(ids.get(reported.receiver, reported.receiver))
            event = replace(reported, sender=sender, receiver=receiver, text=printable(reported.text))
            if self._is_printing:
                self._print(event)
            if self.diagram is not None and self._is_drawing and not self._skip_probe(event):
                self.diagram.add(event)

    def _print(self, event: Event) -> None:
        if self.is_output_behind():
            self._skipped += 1
            return
        self._say_skipped()
        if event.kind == SKIPPED:
            self._output.say(self._output.page.paint(ODD, f"{event.text} of {event.sender}"))
        else:
            self._output.say(line_of(event))

    def _say_skipped(self) -> None:
        if self._skipped:
            self._output.say(self._output.page.paint(ODD, f"skipped {self._skipped}"))
            self._skipped = 0
