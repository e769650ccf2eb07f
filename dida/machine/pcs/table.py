"""The nodes of one machine: started, watched, stopped, killed; kept on disk for the next PCS."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from attrs import evolve, frozen
from twisted.internet.defer import Deferred, DeferredList, succeed
from twisted.logger import Logger

from dida.base.addresses import Address, StorageAddress
from dida.base.text import escape_controls
from dida.errors import NO_SUCH_NODE, BadRequest, DidaError, Unavailable
from dida.machine.pcs.data_loss import DataLoss
from dida.machine.pcs.gateway_link import link_to
from dida.machine.pcs.kept_table import KeptTable
from dida.machine.pcs.launch import command_line, data_folder, node_arguments, number_of
from dida.machine.pcs.log_folder import LogFolder
from dida.machine.pcs.messages import Elsewhere, NodeEntry, Start
from dida.machine.pcs.node_process import NodeProcess
from dida.machine.pcs.output_polling import OutputPolling
from dida.machine.pcs.owners import Owners
from dida.machine.pcs.processes import LineWriter
from dida.machine.pcs.restarts import FIRST_DELAY, Restarts
from dida.protocols import tls
from dida.protocols.progress import Activity
from dida.protocols.wire.messages import DRAIN, Reply, Request
from dida.protocols.wire.stops import HURRIED

MAX_ENDED = 200
"""Ended nodes that the table keeps."""
MAX_WATCHERS = 100
"""Open `watch` requests."""
NO_LIMIT = 2**50
"""Memory of all storage nodes together when no limit is set, in bytes."""
SHOWN_LAST = 1.0
"""Time-out for the console to show the last lines, in seconds."""

_log = Logger("dida.pcs.table")


@frozen
class Timing:
    """How long a PCS waits, in seconds."""

    grace: float = 3.0
    """After a node's `--drain`, until a node that is shutting down and makes no progress is killed."""
    orphaned: float = 5.0
    """After the end of an owner's last `own`, until its nodes are ended."""
    hurried: float = HURRIED
    """For a worker to finish its current work when its owner is gone."""
    restart_delay: float = FIRST_DELAY
    """Until a node that has failed is started again (`dida.machine.pcs.restarts`)."""


class Processes:
    """The nodes of this PCS. It listens to each of them (`NodeListener`). The methods for verbs raise DidaError."""

    def __init__(
        self,
        reactor: Any,
        logs: str,
        most: int,
        keep: bool,
        operators: str | None = None,
        kept: str = "pcs.nodes",
        max_memory: int = NO_LIMIT,
        drain: float | None = None,
        restart: bool = False,
        console: LineWriter | None = None,
        folder: LogFolder | None = None,
        command_line: Callable[..., list[str]] = command_line,
        timing: Timing = Timing(),
        data: str | None = None,
        url: Address | None = None,
        shared: Sequence[str] = (),
        node_options: Sequence[tuple[str, str]] = (),
    ) -> None:
        """`most`: running nodes; `keep`: leave nodes running at the end; `operators`: the workers' operators folder;
        `kept`: file with the table of running nodes; `max_memory`: memory of all storage nodes together, in bytes;
        `drain`: the nodes' `--drain`, None: their default; `restart`: restart nodes without an owner when they fail;
        `folder` keeps other PCSs out of `logs`, or chooses another folder; `command_line` returns a node's command;
        `data` is the folder with the data folders of nodes, None: they have none; `shared` are options
        that all of them have; `node_options` are (role, argument) pairs, which override the others."""
        self.reactor = reactor
        self.logs = os.path.abspath(logs)
        self.most = most
        self.keep = keep
        self.operators = operators
        self.drain = drain
        self.restart = restart
        self.max_memory = max_memory
        self.console = console
        self.folder = folder
        self.command_line = command_line
        self.timing = timing
        self.data = data
        self.url = url
        self.shared = shared
        self.node_options = node_options
        self.running = False
        """Whether it has begun and not ended."""
        self._kept = KeptTable(os.path.join(self.logs, kept))
        self._nodes: dict[str, NodeProcess] = {}
        self.retired: dict[str, None] = {}
        """The nodes that were stopped because they are not needed any more."""
        self.data_loss = DataLoss()
        self._number = 1
        self._watchers: list[Deferred[int]] = []
        self._reading = OutputPolling(reactor, self._read, has_console=console is not None)
        self._restarts = Restarts(reactor, self._restart, self.show, timing.restart_delay)
        self._owners = Owners(reactor, self._owner_gone, timing.orphaned)

    def begin(self) -> None:
        """Take over the nodes of an earlier PCS, and watch all nodes."""
        self.running = True
        if self.folder is not None:
            try:
                self.folder.take()
            except OSError as problem:
                _log.error("cannot keep other PCSs out of {logs}: {problem}", logs=self.logs, problem=str(problem))
            self.logs = self.folder.path
        _log.info("the nodes' output goes to {logs}", logs=self.logs)
        self._take_over()
        self._reading.start()

    def end(self) -> Deferred[Any]:
        """End the nodes, or leave them to the next PCS; the result fires when that is done."""
        self.running = False
        watchers, self._watchers = self._watchers, []
        for watcher in watchers:
            watcher.callback(self._number)
        self._owners.end()
        if self.keep:
            ended = DeferredList([node.release() for node in self._nodes.values()])
            for node in self._nodes.values():
                node.give_up()
        else:
            ended = DeferredList([self._end(node) for node in self._nodes.values()])
        return ended.addCallback(self._after_nodes)

    def _after_nodes(self, result: Any) -> None:
        self._keep_table()
        self._reading.stop()
        if self.folder is not None:
            self.folder.release()
        if self.console is not None:
            self.console.close(SHOWN_LAST)

    # --- the verbs ------------------------------------------------------------------------------

    def start(self, request: Start) -> int:
        """Start a node and return its process id."""
        mine = tls.mine()
        if mine is not None and not (mine.folder / f"{request.id}.pem").exists():
            raise BadRequest(
                f"{mine.folder} has no certificate of {request.id}: dida ca issue {request.role} {request.id}"
            )
        words = node_arguments(request, self.operators, self.drain, self.data, self.url, self.shared)
        self._check(request)
        if request.fresh and self.data is not None:
            self._put_aside(Path(data_folder(self.data, request.id)))
        if request.role == "storage":
            words.append(f"--max-memory={self._share(request)}")
        if request.options is None:
            words += [word for role, word in self.node_options if role == request.role]
        else:
            words += request.options
            if not request.only_this:
                others = [(role, word) for role, word in self.node_options if role != request.role]
                self.node_options = [*others, *((request.role, word) for word in request.options)]
        self.retired.pop(request.id, None)
        for old in [node for node in self._nodes.values() if not node.alive][: -MAX_ENDED or None]:
            del self._nodes[old.entry.id]
        url = f"http://{Address.parse(request.url)}"
        log = os.path.join(self.logs, quote(request.id, safe=" ")[:100] + ".log")
        entry = NodeEntry(
            request.id, request.role, url, 0, "starting", log=log, owner=request.owner, replica=number_of(request)
        )
        node = self._process(entry, words)
        try:
            self._launch(node)
        except OSError as problem:
            # The table has not changed: a node is entered once it has a process.
            raise Unavailable(f"cannot start {request.id}: {os.strerror(problem.errno or 0).lower()}") from None
        try:
            self._write_table([node])
        except OSError as problem:
            node.kill()  # the next PCS would not know of it
            what = f"cannot write the table of nodes {self._kept.path}: {os.strerror(problem.errno or 0).lower()}"
            raise Unavailable(f"cannot start {request.id}: {what}") from None
        before = self._nodes.pop(request.id, None)
        if before is not None:
            before.give_up()
        self._enter(node)
        self._changed()
        return node.entry.pid

    def _launch(self, node: NodeProcess) -> None:
        """Start a node's process; raise OSError if that fails."""
        if self.folder is not None:
            self.folder.restore()
        node.start(self.command_line(*node.words, output=node.entry.log))

    def _put_aside(self, folder: Path) -> None:
        """Give a node's data folder another name, if there is one."""
        from dida.storage.disk.folder import put_aside  # few need it

        try:
            if folder.exists():
                _log.info("{folder} is now {aside}", folder=str(folder), aside=str(put_aside(folder, "old")))
        except OSError as problem:
            why = os.strerror(problem.errno or 0).lower()
            raise Unavailable(f"cannot rename the data folder {folder}: {why}") from None

    def _process(self, entry: NodeEntry, words: Sequence[str], drain: float | None = None) -> NodeProcess:
        if drain is None:
            given = (float(word.partition("=")[2]) for word in reversed(words) if word.startswith("--drain="))
            drain = next(given, DRAIN if self.drain is None else self.drain)
        return NodeProcess(self.reactor, entry, self, words, drain, grace=self.timing.grace)

    def _enter(self, node: NodeProcess) -> None:
        self._nodes[node.entry.id] = node
        self._reading.expect_output()
        self._owners.watch(node.entry.owner)

    def _check(self, request: Start) -> None:
        alive = [node for node in self._nodes.values() if node.alive]
        for node in alive:
            if node.entry.id == request.id:
                what = f"already running: {request.id}, a {node.entry.role} at {node.address}"
                raise BadRequest(f"{what}: choose another id, or end it with stop {request.id}")
            if node.address == Address.parse(request.url):
                raise BadRequest(f"already in use: {node.address}, by {node.entry.id}: choose another port")
        if len(alive) >= self.most:
            raise Unavailable(f"cannot run more than {len(alive)} nodes here (--max-nodes)")
        if not self.running:
            raise Unavailable("this PCS is shutting down")

    def _share(self, request: Start) -> int:
        """Return the memory of a new storage node, in bytes: an equal share for each one here, or named on its host."""
        host = Address.parse(request.url).host
        members = [StorageAddress.parse(member) for member in request.storage]
        ids = {request.id, *(member.id for member in members if member.address.host == host)}
        ids.update(each.entry.id for each in self._nodes.values() if each.alive and each.entry.role == "storage")
        return max(1, self.max_memory // len(ids))

    @property
    def replication_factor(self) -> int:
        """The replication factor in the options of its storage nodes, or 0 if they have no valid one."""
        options = dict(word.partition("=")[::2] for role, word in self.node_options if role == "storage")
        value = options.get("--replication-factor", "")
        return int(value) if value.isdecimal() else 0

    def entries(self) -> list[NodeEntry]:
        """Return all nodes, in the order of their start."""
        return [node.entry for node in self._nodes.values()]

    def slow_nodes(self) -> dict[str, list[float]]:
        """Return the `Activity` of each node that is slow to start or to stop."""
        return {id: list(node.activity()) for id, node in self._nodes.items() if node.is_slow}

    def gateway_status(self, id: str) -> dict[str, Any]:
        """Return the release and the problems of a gateway, to whose port clients may have no access."""
        status = self._node(id).status
        return {name: status[name] for name in ("release", "problems") if name in status}

    def watch(self, number: int | None, deadline: float) -> Deferred[int]:
        """Return the table's number once it differs from `number`, at the latest at the deadline."""
        if number != self._number or not self.running:
            return succeed(self._number)
        if len(self._watchers) >= MAX_WATCHERS:
            raise Unavailable(f"too many watchers (limit {MAX_WATCHERS})")
        watcher: Deferred[int] = Deferred()
        self._watchers.append(watcher)

        timer = self.reactor.callLater(deadline, lambda: watcher.callback(self._number))

        def done(result: Any) -> Any:
            if timer.active():
                timer.cancel()
            if watcher in self._watchers:
                self._watchers.remove(watcher)
            return result

        return watcher.addBoth(done)

    def crash(self, id: str) -> Deferred[None]:
        """Kill a node; the result fires when it has ended."""
        return succeed(None) if self._give_up(self._node(id)) else self._living(id).kill()

    def stop(self, id: str | None, within: float | None = None) -> Deferred[None]:
        """End a node, or all, in order; at once after `within` seconds. The result fires when they have ended."""
        if id is not None:
            return succeed(None) if self._give_up(self._node(id)) else self._living(id).end(within)
        for node in list(self._nodes.values()):
            self._give_up(node)
        return DeferredList([node.end(within) for node in self._nodes.values()]).addCallback(lambda results: None)

    def force(self, id: str) -> None:
        """End a node that is stopping at once."""
        self._node(id).force()

    def activity(self, id: str) -> Activity:
        """Return what a node's processes are doing."""
        return self._node(id).activity()

    def _give_up(self, node: NodeProcess) -> bool:
        """Cancel a node's restart, for the next PCS too. Return False if none was planned."""
        if was_planned := node.give_up():
            self._changed()
        return was_planned

    def forget(self, id: str) -> None:
        """Remove a node that has ended from the table."""
        if not self._node(id).alive:
            self._nodes.pop(id).give_up()
            self.retired = dict.fromkeys([*self.retired, id][-MAX_ENDED:])
            self._changed()

    def _end(self, node: NodeProcess) -> Deferred[None]:
        """End a node; without delay if it is a worker whose owner is gone."""
        node.give_up()
        return node.end(self.timing.hurried if node.entry.owner and node.entry.role == "worker" else None)

    def pause(self, id: str) -> None:
        """Stop a node's process."""
        self._living(id).pause(True)

    def resume(self, id: str) -> None:
        """Continue a paused node."""
        self._living(id).pause(False)

    def output(self, id: str, lines: int) -> list[str]:
        """Return the newest lines of a node's output."""
        output = self._node(id).output
        if output.poll():
            self._reading.expect_output()
        return list(output.lines)[-lines:]

    def ask(self, id: str, request: Request) -> Deferred[Reply]:
        """Send a request to a node; return its reply."""
        other = next((node for node in self.elsewhere if node.id == id), None)
        if other is None or id in self._nodes:
            return self._living(id).link.ask(request, request.deadline)
        link = link_to(self.reactor, other.role, Address.parse(other.url))
        return link.ask(request, request.deadline).addBoth(lambda answer: link.stop().addCallback(lambda _: answer))

    def _node(self, id: str) -> NodeProcess:
        node = self._nodes.get(id)
        if node is None:
            raise DidaError(NO_SUCH_NODE, id, "was never started here")
        return node

    def _living(self, id: str) -> NodeProcess:
        node = self._node(id)
        if not node.alive:
            raise DidaError(NO_SUCH_NODE, id, f"has ended ({node.entry.ended})")
        return node

    def node_changed(self, node: NodeProcess) -> None:
        if self._nodes.get(node.entry.id) is node:
            is_lasting = not node.entry.owner  # each script starts a system of its own
            if is_lasting and node.entry.state == "ready" and (loss := self.data_loss.on_ready(node.status)):
                _log.error("{loss}", loss=loss)
            self._changed()

    def _changed(self) -> None:
        self._number += 1
        self._keep_table()
        watchers, self._watchers = self._watchers, []
        for watcher in watchers:
            watcher.callback(self._number)

    # --- nodes that fail ------------------------------------------------------------------------

    def node_ended(self, node: NodeProcess) -> None:
        if self._nodes.get(node.entry.id) is node and self.restart and self.running:
            self._restarts.ended(node)

    def _restart(self, failed: NodeProcess) -> None:
        """Start a node that has failed again, as an entry with the same id; raise OSError if that fails."""
        restarts = failed.entry.restarts + 1
        entry = evolve(
            failed.entry, state="starting", ended="", line="", paused=False, pid=0, restarts=restarts, restarting=False
        )
        node = self._process(entry, failed.words)
        self._launch(node)
        self._nodes.pop(entry.id, None)
        self._enter(node)
        self._changed()

    # --- owners ---------------------------------------------------------------------------------

    @property
    def elsewhere(self) -> list[Elsewhere]:
        return self._owners.elsewhere

    def own(self, owner: str, deadline: float) -> Deferred[None]:
        return self._owners.own(owner, deadline)

    def know(self, owner: str, nodes: list[Elsewhere]) -> None:
        self._owners.know(owner, nodes)

    def _owner_gone(self, owner: str) -> None:
        orphans = [node for node in self._nodes.values() if node.alive and node.entry.owner == owner]
        for node in orphans:
            self._end(node)
        if orphans:
            ids = ", ".join(node.entry.id for node in orphans)
            _log.info("ending {ids}: their owner {owner} is gone", owner=owner, ids=ids)

    # --- the table on disk ----------------------------------------------------------------------

    def _keep_table(self) -> None:
        if self.keep and not self.running:
            return  # the next PCS has it
        try:
            self._write_table()
        except OSError as problem:
            _log.error("cannot write {file}: {problem}", file=self._kept.path, problem=problem.strerror)

    def _write_table(self, more: Sequence[NodeProcess] = ()) -> None:
        """Write the running nodes and `more` to the file; OSError when that fails. Remove it at the end."""
        living = [node.kept for node in (*self._nodes.values(), *more) if node.alive or node.again is not None]
        if not living and not self.running:
            self._kept.remove()
        else:
            self._kept.write(living)

    def _take_over(self) -> None:
        """Adopt the nodes of an earlier PCS that still run; note the end of the others."""
        for each in self._kept.read():
            node = self._process(each.entry, each.words, each.drain)
            node.adopt(each)
            self._enter(node)
            if node.alive:
                self.show(each.entry.id, f"(taken over: it still runs, as process {each.entry.pid})".encode())
            elif self.restart:
                self._restarts.ended(node)
        self._changed()

    # --- output ---------------------------------------------------------------------------------

    def _read(self) -> bool:
        """Read the nodes' output. Return True if there was any, or if a node is starting."""
        living = [node for node in self._nodes.values() if node.alive]
        printed = [node.output.poll() for node in living]
        return any(printed) or any(node.entry.state == "starting" for node in living)

    def show(self, id: str, line: bytes) -> None:
        if self.console is not None:
            self.console.say(escape_controls(f"{id} | {line.decode(errors='backslashreplace')}").encode())
