"""What the tests of runners share."""

from threading import Thread

from twisted.internet.defer import Deferred

from dida.protocols.wire import grammar
from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.journal import History
from dida.testing.memory import MemoryClient, MemoryStorage
from dida.worker.core.budget import Budget
from dida.worker.hosts.connection import Connection
from dida.worker.hosts.pool import PoolProcess
from dida.worker.runner import messages as m
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.policy import policy_of
from dida.worker.runner.printing import Printed
from dida.worker.runner.shared import SharedRunner
from dida.worker.runner.single import SingleRunner
from dida.worker.server.run_storage import RunStorage
from tests.support.fakes import the_reactor
from tests.support.runs import step_request

reactor = the_reactor()
OPERATORS = """
import asyncio
import dida

@dida.operator
def copies(ctx) -> str:
    return str(ctx.storage.write("b", ctx.storage.read("a").value))

@dida.operator
async def unawaited(ctx) -> None:
    ctx.storage.write("a", "2")

@dida.operator
async def concurrent(ctx) -> str:
    order = []
    async def read(key, pauses):
        await ctx.storage.read(key)
        for _ in range(pauses):
            await asyncio.sleep(0)
        order.append(key)
    await asyncio.gather(read("a", 3), read("b", 0))
    return "".join(order)

@dida.operator
async def sleeps(ctx) -> None:
    await ctx.storage.write("a", "begun")
    await asyncio.sleep(100)
"""


class HeldClient(MemoryClient):
    """Holds back its replies until it has `batch` of them, and then gives the last one first."""

    batch = 1

    def __init__(self, storage):
        super().__init__(storage)
        self.reactor = reactor
        self._held = []

    def _carry_out(self, operation):
        reply = Deferred()
        self._held.append((super()._carry_out(operation), reply))
        if len(self._held) == self.batch:
            reactor.callLater(0, self._release)
        return reply

    def _release(self):
        while self._held:
            result, reply = self._held.pop()
            result.chainDeferred(reply)


class Joined:
    """It is the runner's channel. Each message is encoded, and reaches the worker in two pieces."""

    def __init__(self, kind, folder):
        (folder / "steps.py").write_text(OPERATORS)
        self.code = OperatorFolder(str(folder))
        self.storage = MemoryStorage({"a": "1", "b": "0"})
        self.client = HeldClient(self.storage)
        launch = m.Launch(CodeSource(str(folder)), 30.0, 0.0, 0)
        self.process = kind(reactor, launch, lambda process: None, lambda lines: None)
        self.process.send = self._to_runner
        self.process.on_message(m.Loaded(0, Manifest()))
        if kind is PoolProcess:
            self.runner = SingleRunner(self, launch)
            self.stop = lambda: self.runner.on_message(None)
            Thread(target=self._serve, daemon=True).start()
        else:
            self.runner = SharedRunner(reactor, self, self.code, launch)
            self.stop = self.runner.stop

    def _serve(self):
        while done := self.runner.execute_next(self.code):
            self.runner.finish(done)
        if self.runner._loop:
            self.runner._loop.asyncio.close()

    def _to_runner(self, message, is_urgent=False):
        self.runner.on_message(grammar.decoder_of(m.ToRunner).decode(grammar.to_json(message)))

    def send(self, message):
        reactor.callFromThread(self._to_worker, grammar.to_json(message) + b"\n")

    def _to_worker(self, line):
        self.process.childDataReceived(m.TO_WORKER, line[:5])
        self.process.childDataReceived(m.TO_WORKER, line[5:])

    def soon(self, flush):
        flush()

    def execute(self, name):
        request = step_request(self.storage.new_run()).with_step(operator=name)
        history = History(request)
        storage = RunStorage(self.client, request.meta, 30.0, history)
        policy = policy_of(self.code.find(name), 30.0)
        self.connection = Connection(request, policy, storage, 30.0, Budget(request, 0.0), Printed())
        return Deferred.fromCoroutine(self.connection.execute(self.process.begin, history))
