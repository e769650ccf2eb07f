"""The console's storage client, which is created on first use and remembers which updates the console has seen.

Each run depends on those updates. Updates that no living storage node has any more are therefore forgotten, or else all
runs would fail, for ever.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, TypeVar

from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import Logger

from dida.base.addresses import StorageAddress
from dida.base.records import Page
from dida.base.timestamps import Timestamp
from dida.client.requests.conversation import Conversation
from dida.client.requests.watches import Watch
from dida.client.scheduler_client import RunResult
from dida.client.storage.replicas import ReplicaDirectory
from dida.client.storage.storage_client import StorageClient
from dida.client.system_client import Connections
from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.line_work import Output
from dida.console.puppetmaster.nodes import Node
from dida.console.style import ODD
from dida.console.tables import printable
from dida.errors import LOST_UPDATE, DidaError, UserError, plain, shown
from dida.protocols.wire.messages import ListRecords

LOST_CHECK_TIMEOUT_SECONDS = 2.0
"""The seconds that the storage gets to report which updates are lost."""
_log = Logger("dida.puppetmaster.console_storage")
_T = TypeVar("_T")


async def going_on(call: Callable[[], Awaitable[_T]]) -> _T:
    """Make a storage call, and retry it once if it fails with `LOST_UPDATE`.

    That error means that the storage has lost an update which the console saw earlier. The user is told of the loss,
    and the retry goes ahead without that update.
    """
    try:
        return await call()
    except DidaError as problem:
        if problem.code != LOST_UPDATE:
            raise
    return await call()


class ConsoleStorage:
    """The console's shared storage client. A command that uses it sees what earlier commands have written with it."""

    def __init__(self, cluster: Cluster, output: Output, lost_time: float = LOST_CHECK_TIMEOUT_SECONDS) -> None:
        self.probing: Callable[[str], AbstractAsyncContextManager[object]] = nullcontext
        """Returns a context manager that keeps one of the console's own requests out of the sequence diagram."""
        self._cluster = cluster
        self._output = output
        self._lost_time = lost_time
        self._client: StorageClient | None = None
        self._connections = Connections(cluster.reactor)
        self._watches: dict[str, Deferred[None]] = {}
        self._last_checked_nodes: Any = None
        """The storage nodes, their pids and their views at the last successful check for lost updates."""

    def client(self) -> StorageClient:
        """Return the storage client. Raises UserError if no storage node is ready."""
        nodes = [node for node in self._cluster.nodes.ready("storage") if node.replica]
        members = tuple(StorageAddress(node.replica, node.id, node.address) for node in nodes)
        if self._client is None:
            reactor, deadline = self._cluster.reactor, self._cluster.deadline
            self._client = StorageClient(reactor, members, deadline, on_gone=self._say_lost)
            self._client.start()
        self._client.replicas.hearsay = members  # the side of a partition that it follows may end
        return self._client

    def _conversation(self) -> Conversation:
        """Return a client session (`Conversation`) for reads, which sees what the commands have written."""
        client = self.client()
        talk = Conversation(None, "", client.reactor.seconds, client.deadline)
        talk.nodes.replicas, talk.seen = ReplicaDirectory(client.replicas.living), client.seen
        return talk

    async def page(self, start: str, prefix: str) -> Page:
        """Return one page of the records under a prefix, starting at the key `start`."""
        request = ListRecords(from_=start, prefix=prefix)
        page: Page = await going_on(lambda: self._connections.drive(self._conversation().call(request)))
        return page

    async def watch(self, key: str) -> None:
        """Print the changes of a key or a prefix until `unwatch` or `close`."""
        watch = Watch(self._conversation(), key, lambda problem: self._say(f"watch    {key}: reconnecting"))
        await self._connections.result(watch.start())
        if key not in self._watches:
            self._watches[key] = Deferred.fromCoroutine(self._follow(key, watch))

    async def _follow(self, key: str, watch: Watch) -> None:
        try:
            while True:
                changes, gap = await self._connections.result(watch.poll())
                if gap:
                    self._say(f"watch    {key}: {gap}")
                for change in changes:
                    text = "deleted" if change.value is None else f"-> {change.value}"
                    self._say(f"changed  {change.key} {change.version} {text}")
        except DidaError as problem:
            self._watches.pop(key, None)
            self._say(f"watch    {key} ended: {plain(problem)}")

    def unwatch(self, key: str) -> None:
        """Stop watching a key or prefix. Raises UserError if it is not being watched."""
        if key not in self._watches:
            raise UserError(f"{shown(key)} is not being watched: give the key as it was given to watch")
        self._watches.pop(key).addErrback(lambda failure: failure.trap(CancelledError)).cancel()

    def _say(self, text: str) -> None:
        self._output.say(printable(text))

    def add(self, node: Node) -> None:
        """Let the client use a storage node that has become ready."""
        if self._client is not None:
            self._client.add(StorageAddress(node.replica, node.id, node.address))

    @property
    def after(self) -> Timestamp:
        """The vector timestamp of the storage updates that the console has seen.

        A run that starts now must see these updates too.
        """
        return dict(self._client.after) if self._client is not None else {}

    def on_result(self, result: RunResult) -> None:
        """Forget the storage updates that a run's result reports as lost, so that later runs do not require them."""
        if self._client is not None:
            self._client.seen.on_lost(result.members)

    async def drop_lost(self) -> None:
        """Forget the updates that the console has seen but the storage has lost, so that runs do not require them.

        This asks the storage, unless its nodes and their membership views are unchanged since the last successful
        check. A failed check is only logged.
        """
        client = self._client
        if client is None or not client.after:
            return
        nodes = [(node, node.pid) for node in self._cluster.nodes.named() if node.replica]
        asked_of = nodes, dict(client.replicas.views)
        if asked_of == self._last_checked_nodes:
            return
        try:
            async with self.probing("list"):
                await client.drop_lost(self._lost_time)
            self._last_checked_nodes = asked_of
        except DidaError as problem:  # the result of a run reports it, too
            _log.info("the storage does not say what is lost: {problem}", problem=plain(problem))

    def _say_lost(self, lost: Timestamp) -> None:
        named = {str(node.replica): node.id for node in self._cluster.nodes.named() if node.replica}
        ids = dict.fromkeys(named.get(number := stream.partition(":")[0], number) for stream in sorted(lost))
        text = f"lost     updates of {', '.join(ids)} that no live storage node has: continuing without them"
        self._output.say(self._output.page.paint.word(ODD, text))

    def close(self) -> None:
        """Close all connections."""
        for key in list(self._watches):
            self.unwatch(key)
        Deferred.fromCoroutine(self._connections.close())
        if self._client is not None:
            self._client.stop()
