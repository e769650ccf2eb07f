"""A real worker between stand-ins for the other nodes."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.process import ProcessReader, ProcessWriter
from twisted.logger import ILogObserver, LogEvent, LogLevel, formatEvent, globalLogPublisher
from zope.interface import provider

from dida.base.addresses import NodeAddress
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.node_commands import Answer, NodeCommands
from dida.protocols.wire.chains import Adopt, Completed, Ended, Execute, Failed, Output, Returned
from dida.protocols.wire.messages import NODE, Error, Ok, Request, Several, vocabulary
from dida.protocols.wire.records import Assignment, Meta
from dida.worker.engines.engine import Engine
from dida.worker.hosts.engine import EngineSteps
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.server.execution import Operators
from dida.worker.server.node import WorkerNode
from tests.support.fakes import FakeCluster, Port, refused, the_reactor, until

reactor = the_reactor()
# An operator that sleeps is one that takes long, in its thread: what is tested. No test waits for time itself.
HEAD = "import os, time\nfrom twisted.internet.task import deferLater\n"
PLAIN = """
class {name}:
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        {body}
"""
ASYNC = PLAIN.replace("def process_record", "async def process_record")
AMPLE = 3600.0
"""Seconds for a limit that must not pass, however slow the machine is. The test's own timeout comes first."""


class Listener(NodeCommands):
    """A scheduler, and a collector of debug output, that notes what it is told."""

    vocabulary: Mapping[str, type[Request]] = vocabulary(
        *NODE, Completed, Returned, Ended, Failed, Adopt, Output, Several
    )

    def __init__(self) -> None:
        self.completed: list[Completed] = []
        self.choice: Answer = Ok()
        """The answer to who asks who is to execute the next step."""
        self.ended: list[Ended] = []
        self.failed: list[Failed] = []
        self.output: list[Output] = []
        self.outcomes: list[Ended | Failed] = []
        self.returned: list[Returned] = []
        self.adopted: list[Adopt] = []
        self.superseded: set[str] = set()
        """Runs whose outcomes do not count."""
        self.unknown: set[str] = set()
        """Runs that it does not know before they are told by `adopt`."""

    def cmd_returned(self, request: Returned) -> Answer:
        self.returned.append(request)
        return Ok()

    def cmd_adopt(self, request: Adopt) -> Answer:
        self.adopted.append(request)
        self.unknown.discard(request.request.meta.run)
        return Ok()

    def cmd_completed(self, request: Completed) -> Answer:
        self.completed.append(request)
        return self.choice if request.choose else Ok()

    def cmd_ended(self, request: Ended) -> Answer:
        if request.run in self.unknown:
            return Error("no-such-run", (request.run,))
        self.ended.append(request)
        self.outcomes.append(request)
        return Ok()

    def cmd_failed(self, request: Failed) -> Answer:
        self.failed.append(request)
        self.outcomes.append(request)
        return Ok(("superseded",) if request.run in self.superseded else ())

    def cmd_output(self, request: Output) -> Answer:
        self.output.append(request)
        return Ok()


class Stage:
    """Two workers with one folder of operators, their scheduler, and one storage node."""

    def __init__(self, folder: Path, storage: int = 1, told: Listener | None = None) -> None:
        self.folder = folder
        self.told = told or Listener()
        self.storage = FakeCluster(reactor, storage)
        self._scheduler = Port(reactor, self.told)
        self.scheduler = self._scheduler.address
        self.workers: dict[str, WorkerNode] = {}
        self._ports: dict[str, Port] = {}
        self._links: list[ReconnectingClient] = []
        self._runs = 0
        for id in ("w1", "w2"):
            self.start(id)

    def start(
        self,
        id: str,
        threads: int = 4,
        timeout: float = 30.0,
        engines: Mapping[str, Engine] | None = None,
        **options: Any,
    ) -> WorkerNode:
        if id in self.workers:
            self.stop(id)
        operators = Operators(reactor, OperatorFolder(str(self.folder)), threads, timeout)
        worker = WorkerNode(reactor, NodeAddress(id, refused()), operators, **options)
        self._ports[id] = Port(reactor, worker)
        if engines:
            operators.engines = EngineSteps(reactor, NodeAddress(id, self._ports[id].address), engines)
        self.workers[id] = worker
        worker.start()
        return worker

    def stop(self, id: str) -> None:
        self.workers[id].stop()
        self._ports[id].close()

    def put(self, text: str, file: str = "ops.py") -> None:
        (self.folder / file).write_text(HEAD + text)

    def block(self, gate: str = "go") -> str:
        """Return a statement that blocks an operator's thread until `unblock`, for at most two minutes."""
        return f"any(os.path.exists({str(self.folder / gate)!r}) or time.sleep(0.01) for _ in range(12_000))"

    def unblock(self, gate: str = "go") -> None:
        (self.folder / gate).touch()

    def operator(self, body: str, form: str = PLAIN) -> None:
        self.put(form.format(name="Op", body=body))

    def request(self, *steps: str, input: str = "13", left: float = 60.0, **meta: Any) -> Execute:
        """`Op@w1` for each step."""
        chain = []
        for position, step in enumerate(steps):
            operator, _, worker = step.partition("@")
            address = self._ports[worker].address
            chain.append(Assignment(operator, position, worker, address.host, address.port))
        known = tuple(map(str, self.storage.addresses))
        self._runs += 1
        described = Meta(run=f"r{self._runs}-x", scheduler=str(self.scheduler), storage=known, **meta)
        return Execute(meta=described, input=input, next=0, size=len(chain), chain=tuple(chain), left=left)

    def scheduler_takes_lines_of(self, limit: int) -> None:
        self._scheduler.factory.max_line = limit

    async def send(self, request: Execute) -> None:
        reply = await self.ask(request.assignment.worker, request)
        assert reply in (Ok(), Ok((), {"ended": True}))

    async def ask(self, worker: str, request: Request) -> Any:
        address = self._ports[worker].address
        link = ReconnectingClient(reactor, address.host, address.port)
        self._links.append(link)
        return await link.ask(request, 30.0)

    async def outcome(self, request: Execute) -> Ended | Failed:
        """Send it, and wait for how the run ends."""
        before = len(self.told.outcomes)
        await self.send(request)
        await until(lambda: len(self.told.outcomes) > before, max(request.left, 60.0))
        return self.told.outcomes[-1]

    async def reason(self, *steps: str, **request: Any) -> str:
        """Why the run fails."""
        failed = await self.outcome(self.request(*(steps or ("Op@w1",)), **request))
        assert isinstance(failed, Failed), failed
        return failed.reason

    def close(self) -> None:
        for link in self._links:
            link.stop()
        for id in self.workers:
            self.stop(id)
        self._scheduler.close()
        self.storage.close()


def no_pipes() -> bool:
    """Whether the reactor has to do with no process of an operator any more."""
    pipes = (ProcessReader, ProcessWriter)
    return not any(isinstance(each, pipes) for each in reactor.getReaders() + reactor.getWriters())


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    """The stage, set and cleared."""
    made = Stage(tmp_path)
    yield made
    made.close()


@pytest.fixture
def warnings() -> Iterator[list[str]]:
    """What is logged as a warning, or worse."""
    found: list[str] = []

    @provider(ILogObserver)
    def observe(event: LogEvent) -> None:
        if event.get("log_level") not in (LogLevel.debug, LogLevel.info):
            found.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield found
    globalLogPublisher.removeObserver(observe)
