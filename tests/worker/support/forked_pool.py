"""A worker with a pool of forked processes, on pipes in memory."""

import signal
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessTerminated
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure

from dida.protocols.wire import grammar
from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.journal import History
from dida.testing.memory import MemoryClient, MemoryStorage
from dida.worker.hosts import forks, pool
from dida.worker.hosts.child import ChildProcess
from dida.worker.hosts.connection import Connection
from dida.worker.hosts.forked import ForkedRunners
from dida.worker.hosts.group import HEALTH_CHECK_INTERVAL_SECONDS, RunnerLimits, RunnerSettings
from dida.worker.hosts.parent import ParentProcess
from dida.worker.hosts.slots import Slots
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.policy import ExecutionPolicy
from dida.worker.runner.printing import Printed
from dida.worker.server.run_storage import RunStorage

MANIFEST = Manifest({"task": "tasks.py"}, pooled=("task",))
DRAIN = 600.0


class Pipe:
    fd = -1

    def __init__(self, *arguments):
        self.written = []

    def write(self, data):
        self.written.append(data)

    def close(self, *reason):
        pass

    loseConnection = connectionLost = close


class Worker:
    """It has a pool of one process."""

    def __init__(self):
        self.clock, self.parents, self.killed = MemoryReactorClock(), [], []
        log, slots = SimpleNamespace(of_runner=print), Slots(self.clock, 1)
        settings = RunnerSettings(
            self.clock, None, None, log, 1.0, None, (), (), slots, RunnerLimits(), lambda wanted: 1, DRAIN
        )
        self.runners = ForkedRunners(settings, CodeSource("."), ".", None)

    def connect(self, parent):
        self.parents.append(parent)
        parent._socket = Pipe()
        parent.makeConnection(SimpleNamespace(pid=1000, pipes={m.FROM_WORKER: Pipe()}))

    def load_parent(self):
        """Return the parent, once it has imported the code, and the child that it is asked to fork."""
        self.runners.warm_up()
        parent = self.parents[-1]
        parent.on_message(m.Loaded(0, MANIFEST))
        (child,) = parent._children
        return parent, child

    def warm_up(self):
        parent, child = self.load_parent()
        child.on_message(m.Forked(0, 1001))
        child.on_message(m.Loaded(0, MANIFEST))
        return parent, child

    def attempt(self, request, budget):
        """Return a list that gets the attempt's outcome."""
        history, outcomes = History(request), []
        storage = RunStorage(MemoryClient(MemoryStorage()), request.meta, 10.0, history)
        connection = Connection(request, ExecutionPolicy(30.0), storage, 30.0, budget, Printed())
        Deferred.fromCoroutine(connection.execute(self.runners.pool.execute, history)).addBoth(outcomes.append)
        return outcomes

    def wait(self, seconds):
        self.clock.pump([HEALTH_CHECK_INTERVAL_SECONDS] * int(seconds / HEALTH_CHECK_INTERVAL_SECONDS))


@pytest.fixture
def worker(monkeypatch):
    worker = Worker()
    monkeypatch.setattr(ParentProcess, "start", lambda parent, variables: worker.connect(parent))
    monkeypatch.setattr(ParentProcess, "_send_pipes", lambda parent: dict.fromkeys(m.FORKED_PIPES, Pipe.fd))
    monkeypatch.setattr(forks, "ProcessReader", Pipe)
    monkeypatch.setattr(forks, "ProcessWriter", Pipe)
    monkeypatch.setattr(ChildProcess, "kill_group", lambda process: worker.killed.append(process))
    monkeypatch.setattr(pool, "kill_with_descendants", lambda pids: None)
    return worker


def die(parent):
    parent.processExited(Failure(ProcessTerminated(signal=signal.SIGKILL)))


def last_message(process):
    return grammar.decoder_of(m.ToRunner).decode(process.transport.pipes[m.FROM_WORKER].written[-1])
