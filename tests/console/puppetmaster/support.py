"""What the tests of the puppetmaster share."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dida.base.addresses import Address
from dida.console.puppetmaster import script
from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.script_runner import ScriptRunner
from dida.console.style import Page
from dida.machine.pcs.node import PcsNode
from dida.protocols.node_commands import Answer, NodeCommands, ok
from dida.protocols.wire.chains import AddStorage, AddWorker, WorkerDebug
from dida.protocols.wire.messages import NODE, Request, Slow, Status, System, vocabulary
from tests.support.fake_pcs import FakeScheduler, FakeTable
from tests.support.fakes import FakeCluster, Port, the_reactor


class Peer(NodeCommands):
    """A node that says who it is, and whom it knows."""

    vocabulary: Mapping[str, type[Request]] = vocabulary(*NODE, WorkerDebug, Slow, AddWorker, AddStorage)

    def __init__(self, id: str, role: str, pid: int, **fields: Any) -> None:
        self.fields = {"id": id, "role": role, "pid": pid, "ready": True, **fields}
        self.knows: dict[str, list[dict[str, Any]]] = {}
        self.port = Port(the_reactor(), self)
        self.debug: list[WorkerDebug] = []
        self.told: list[Request] = []

    @property
    def address(self) -> Address:
        return self.port.address

    def cmd_status(self, request: Status) -> Answer:
        return ok(**self.fields)

    def cmd_system(self, request: System) -> Answer:
        return ok(**self.knows)

    def cmd_debug(self, request: Any) -> Answer:
        self.debug.append(request)
        return ok()

    def cmd_slow(self, request: Request) -> Answer:
        self.told.append(request)
        return ok()

    cmd_worker = cmd_storage = cmd_slow


NODES = "storage s1 {s1} 5\nstorage s2 {s2} 5\nworker w1 localhost:4001 0\nscheduler sc {sc}\n"


class Scene:
    """A player, and all that it plays with."""

    def __init__(self, folder: Path, deadline: float = 60.0) -> None:
        self.reactor = the_reactor()
        self.table = FakeTable()
        self.pcs_commands = PcsNode("pcs", self.table)
        self.pcs = Port(self.reactor, self.pcs_commands)
        self.storage = FakeCluster(self.reactor, 2)
        self.scheduler = FakeScheduler()
        self.scheduler_port = Port(self.reactor, self.scheduler)
        self.scheduler_closed: Any = None
        self.said: list[str] = []
        self.page = Page()
        self.bars: list[str] = []
        self.deadline = deadline
        self.folders = [str(folder)]
        self.player = self.another_player([self.pcs.address], debug_url=lambda host, known: f"{host}:10001")
        (folder / "app").write_text("operator AddOperator 0\noperator AddOperator 1\n")
        (folder / "data").write_text("13,1\n14,one\n13,2\n")
        (folder / "many").write_text("".join(f"{key},1\n" for key in range(20)))
        (folder / "numbers").write_text("1\n2\n3\n")
        (folder / "bad_app").write_text("operator AddOperator 0\noperator AddOperator 2\n")
        (folder / "bad_data").write_text("13,1\n14\n")

    def another_player(self, pcs: list[Address], **options: Any) -> ScriptRunner:
        """A player for the PCSs at these addresses."""
        return ScriptRunner(
            lambda listener: Cluster(self.reactor, pcs, self.deadline, listener, **options), self.folders, self
        )

    def say(self, text: str) -> None:
        self.said.append(text)

    def progress(self, text: str) -> None:
        self.bars.append(text)

    def lines(self, text: str) -> tuple[script.Line, ...]:
        """A script with this scene's addresses."""
        s1, s2 = (member.address for member in self.storage.addresses)
        filled = text.format(s1=s1, s2=s2, sc=self.scheduler_port.address)
        return script.in_order(script.parse_script(filled.encode()))

    async def play(self, text: str) -> None:
        """Play a whole script."""
        lines = self.lines(text)
        self.player.plan(lines)
        for line in lines:
            await self.player.play(line)
        await self.player.finish()

    async def play_after_nodes(self, text: str, deadline: float) -> None:
        """Play `NODES` and then a text, to which alone the short deadline applies."""
        lines = self.lines(NODES + text)
        self.player.plan(lines)
        for line in lines[: NODES.count("\n")]:
            await self.player.play(line)
        for node in self.player.cluster.nodes.named():
            await node.settled.wait()
        self.player.cluster.deadline = deadline
        for line in lines[NODES.count("\n") :]:
            await self.player.play(line)
        await self.player.finish()

    def kill_scheduler(self) -> None:
        """Its connections break, and nobody listens any more."""
        if self.scheduler_closed is None:
            self.scheduler_closed = self.scheduler_port.close()

    @property
    def failed(self) -> list[int]:
        """The numbers of the lines that failed."""
        return sorted(line.number for line in self.player.work.counts.failed)

    async def close(self) -> None:
        self.scheduler.end_at_once = True
        await self.player.close()
        self.player.cluster.end_watch()
        await self.player.cluster.close()
        self.table.tell()
        self.storage.close()
        await self.pcs.close()
        self.kill_scheduler()
        await self.scheduler_closed
