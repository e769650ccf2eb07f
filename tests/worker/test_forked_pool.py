"""The pool of an application with `fork = true`, whose processes the test plays."""

import signal
from types import SimpleNamespace

import pytest
from attrs import evolve
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessTerminated
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure

from dida.protocols.wire import grammar
from dida.protocols.wire.app import IMPORT_TIMEOUT, App
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.journal import History
from dida.protocols.wire.records import Assignment, Meta
from dida.testing.memory import MemoryClient, MemoryStorage
from dida.worker.core.budget import Budget
from dida.worker.core.effects import StepFailed
from dida.worker.hosts import forks, pool
from dida.worker.hosts.child import ChildProcess
from dida.worker.hosts.connection import Connection
from dida.worker.hosts.forked import ForkedRunners
from dida.worker.hosts.group import HEALTH_CHECK_INTERVAL_SECONDS, RunnerLimits, RunnerSettings
from dida.worker.hosts.parent import BLOCKED, ParentProcess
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


@pytest.mark.parametrize(
    ("dies", "is_repeatable", "is_repeated"), [("parent", True, True), ("parent", False, False), ("child", True, False)]
)
def test_a_lost_task_begins_anew_only_if_it_is_repeatable_and_its_parent_has_died(
    worker, dies, is_repeatable, is_repeated
):
    """An attempt that is told how the one before it has ended records that ending, instead of running the task."""
    chain = (Assignment("task", 0, "w1", "host", 1),)
    request = Execute(meta=Meta("r1", "host:2"), input="", next=0, size=1, chain=chain, left=60.0)
    budget = Budget(request, 0.0)
    parent, child = worker.warm_up()
    outcomes = worker.attempt(request, budget)
    child.on_message(m.Begun(last_message(child).id, None, is_repeatable))
    if dies == "parent":
        die(parent)
        assert child in worker.killed
        _, successor = worker.warm_up()
    else:
        parent.on_message(m.Exited(1, signal.SIGKILL))
        (successor,) = parent._children
        successor.on_message(m.Loaded(0, MANIFEST))
    assert outcomes[0].check(StepFailed)
    worker.attempt(request, budget)
    assert (last_message(successor).ending is None) == is_repeated


def test_a_parent_that_forks_nothing_for_as_long_as_an_import_may_take_is_killed(worker):
    parent, _ = worker.load_parent()
    worker.wait(worker.runners.import_timeout - 1)
    assert not worker.killed
    worker.wait(1)
    assert parent in worker.killed
    die(parent)
    assert parent.ended == BLOCKED


def test_a_closed_parent_keeps_its_time_to_end_although_a_closed_child_has_no_pid(worker):
    parent, child = worker.load_parent()
    worker.runners.close()
    worker.wait(DRAIN - 1)
    assert (child.was_closed, child.pid) == (True, 0)
    assert parent not in worker.killed


def test_an_application_has_as_long_to_import_as_under_dida_check(worker):
    worker.runners.source = CodeSource(".", App(modules=("tasks",)))
    assert worker.runners.import_timeout == IMPORT_TIMEOUT


def test_a_forked_process_is_told_the_memory_limit(worker):
    worker.runners = ForkedRunners(
        evolve(worker.runners._settings, limits=RunnerLimits(memory=2**30)), CodeSource("."), ".", None
    )
    _, child = worker.load_parent()
    assert child.launch.max_memory == 2**30
