"""A real leader beside a backlog, in virtual time, which counts the lines of Python that a request costs it."""

import json
import sys
from contextlib import ExitStack, closing, contextmanager, nullcontext
from itertools import count
from pathlib import Path
from unittest.mock import patch

import sortedcontainers
from twisted.internet.defer import execute

import dida.scheduler
from benchmarks.scheduler import replay, stand_ins
from dida.base.addresses import Address, NodeAddress, StorageAddress
from dida.blobs.references import PREFIX
from dida.protocols.line_server import LineServerFactory
from dida.protocols.wire import grammar
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.records import short_id
from dida.scheduler.archive.history import Archive
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.ledger.store.slices import finish
from dida.scheduler.server.node import SchedulerNode

COUNTED = tuple(str(Path(package.__file__).parent) for package in (dida.scheduler, sortedcontainers))
TASK, FLOW = stand_ins.TASK, "load.flow"
BLOB = f"{PREFIX}text:{'0' * 64}:1000000"
"""An input that is in the blob store."""


class Worker(replay._Worker):
    """A stand-in whose tasks and workflows do what their input says."""

    def _listing(self, request):
        listing = super()._listing(request)
        return listing | {"operators": listing["operators"] | {FLOW: "load.py"}, "flows": [FLOW]}

    def _begin(self, step):
        about = {"run": step["meta"]["run"]}
        if step["input"] == "succeed":
            self._report("ended", about | {"chain": [step["chain"][0] | {"output": "1", "ms": 1.0}]}, lambda: None)
        elif step["input"] == "fail":
            failure = {"position": 0, "operator": TASK, "worker": self._id, "reason": "raised ValueError"}
            self._report("failed", about | failure, lambda: None)

    def answer(self, line):
        tag, verb = line.split()[:2]
        if verb == b"own-stack":
            return b'%b ok {"stacks":[]}\r\n' % tag
        if verb != b"turn":
            return super().answer(line)
        turn, commands = grammar.decode(line, {"turn": Turn})[1], []
        if turn.number == 0 and turn.input.isdecimal():
            commands = [{"kind": "call", "name": TASK, "options": {"queue": "paused"}}] * int(turn.input)
        elif turn.number == 0 and turn.input == "call":
            commands = [{"kind": "call", "name": TASK, "value": "succeed"}, {"kind": "wait", "name": "go"}]
        elif turn.number == 0:
            commands = [{"kind": "wait", "name": "go"}]
        elif any(event.kind == "cancel" for event in turn.events):
            commands = [{"kind": "cancelled"}]
        return b"%b ok %b\r\n" % (tag, json.dumps({"commands": commands}).encode())


class BackloggedLeader(replay.Replay):
    """A leader with a storage node and workers."""

    def __init__(self, folder, stack, has_archive):
        self._has_archive = has_archive
        self._numbers = count(1)
        self._replies = []
        stack.enter_context(patch.object(replay, "_Worker", Worker))
        stack.enter_context(patch("dida.scheduler.server.history.coiterate", lambda work: execute(finish, work)))
        super().__init__(folder, stack)
        self._client = self._connect_to_leader(self._replies.append)

    def _start_leader(self, folder, stack):
        self.leader.profile = self.storage.profile = nullcontext()
        self.node = SchedulerNode(
            self.leader.reactor,
            NodeAddress("sc1", replay.LEADER),
            Executions(LeastActive(), "life"),
            [NodeAddress(f"simulated{n}", Address(replay.HOST, n)) for n in range(1, replay.WORKERS + 1)],
            [StorageAddress(1, "s1", replay.STORAGE)],
            archive=stack.enter_context(closing(Archive(folder, 1e9, 2**40))) if self._has_archive else None,
        )
        self.node.start()
        return LineServerFactory(self.node, self.leader.reactor)

    def fail(self, reply):
        """Ignore that a worker's report is refused, as it is once its run has been cancelled."""

    def ask(self, line):
        """Return the reply to a line."""
        self._client.send(line.encode())
        for _ in range(2000):
            self._iterate(0.001)
            if self._replies:
                return self._replies.pop().decode()
        raise AssertionError(f"no reply to {line}")

    def settle(self):
        """Let the workers and the storage catch up."""
        for _ in range(5):
            self._iterate(0.005)

    def _line(self, input, operator, **options):
        fields = {"durable": True, "id": f"0123456789abcdef:{next(self._numbers)}", "retry": False} | options
        return f"run {json.dumps(input)} {operator} {json.dumps(fields)}"

    def send(self, input, operator=TASK, **options):
        """Start a run, and return its id once it has got as far as it can."""
        status, run, *_ = self.ask(self._line(input, operator, **options)).split()
        assert status == "ok", run
        self.settle()
        return run

    def fill(self, size):
        """Add `size` runs of each kind that can pile up, after some runs that requests look for."""
        for queue in ("paused", "spare", 'keyed {"per_key":1}', 'endings {"concurrency":1}'):
            assert self.ask(f"queue set {queue}").startswith("ok")
        assert self.ask("queue pause paused").startswith("ok")
        self.sender, self.old = self.send("hold"), self.send("", queue="paused", tags={"task_id": "old-task"})
        self.send("fail")
        self.send("succeed")
        self.send("hold", queue="keyed", queue_key="busy")

        ledger = self.node.election.ledger()
        for kind in (
            lambda n: self._line("", TASK, queue="keyed", delay=86_400),
            lambda n: self._line("", TASK, queue="keyed", queue_key="busy"),
            lambda n: self._line(BLOB, TASK, queue="paused", tags={"task_id": f"t{n}"}, call={"sent_by": self.sender}),
            lambda n: self._line(
                "hold", TASK, queue="endings", call={"sent_by": f"r{n}-gone", "ending": ["revoked", ""]}
            ),
            lambda n: self._line("wait", FLOW),
        ):
            for number in range(size):
                ledger.answer(grammar.decode(kind(number).encode(), self.node.vocabulary)[1])
        self.fan_out = self.send(str(size), FLOW)
        for _ in range(1000):
            self.settle()
            if len(ledger.jobs.backlogs["paused"].queued) > 2 * size and not ledger.jobs.flows.runnable:
                break
        for _ in range(8):
            self._iterate(0.25)
        assert sum(job.phase == "waiting" for job in ledger.jobs.all.values()) == size
        assert ledger.jobs.open > 6 * size

    def __getitem__(self, name):
        """Return the value of a placeholder in a request. Most are new runs, so that the request can be repeated."""
        return {
            "sender": lambda: self.sender,
            "fan_out": lambda: self.fan_out,
            "change": lambda: self.node.executions.changed.number - 1,
            "old": lambda: self.old,
            "short": lambda: short_id(self.old),
            "number": lambda: self.old.partition("-")[0],
            "new": lambda: f"new{next(self._numbers)}",
            "queued": lambda: self.send("", queue="paused"),
            "done": lambda: self.send("succeed"),
            "failed": lambda: self.send("fail"),
            "flow": lambda: self.send("wait", FLOW),
            "caller": lambda: self.send("call", FLOW),
            "running": lambda: self.send("hold"),
            "step": lambda: f"{self.send('hold')}~0.0",
        }[name]()

    def count_lines(self, work):
        """Call `work`, and return how many lines of the scheduler and of its sorted lists have run meanwhile."""
        lines = 0

        def on_line(frame, event, argument):
            nonlocal lines
            lines += 1
            return on_line

        earlier = sys.gettrace()
        sys.settrace(lambda frame, *_: on_line if frame.f_code.co_filename.startswith(COUNTED) else None)
        try:
            work()
        finally:
            sys.settrace(earlier)
        return lines


@contextmanager
def backlogged(folder, size, has_archive):
    """Yield a leader with `size` runs of each kind: delayed, keyed, paused, epilogue, waiting workflow, and call."""
    folder.mkdir()
    with ExitStack() as stack:
        leader = BackloggedLeader(folder, stack, has_archive)
        leader.fill(size)
        yield leader
