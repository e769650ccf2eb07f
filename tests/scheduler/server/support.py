"""What the tests of the scheduler's server share."""

from itertools import count
from pathlib import Path

import pytest
from twisted.internet.defer import Deferred

from dida.base.addresses import Address, NodeAddress, StorageAddress, transient_id
from dida.client.requests.conversation import Conversation
from dida.client.requests.health import health_of
from dida.client.system_client import Connections
from dida.protocols.node_commands import ok
from dida.protocols.replication.views import Member
from dida.protocols.wire import grammar
from dida.protocols.wire.chains import Leaving, Register
from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.logs import LogPage
from dida.protocols.wire.runs import Run
from dida.protocols.wire.status import NodeStatus, reply_of
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.server.node import SchedulerNode
from dida.storage.replication.base.config import Config
from dida.storage.server.node import StorageNode
from tests.support.memory_network import MemoryNetwork
from tests.support.schedulers import Silent

SERVER = {"id": "a-pcs", "role": "pcs", "url": "http://a:1", "state": "ready", "pid": 1, "servers": ["a"], "absent": []}


class Pod(Silent):
    """It has its own id, label and build."""

    def __init__(self, number, address):
        super().__init__()
        self.id = transient_id(f"{number:016x}")
        self.address = address

    def cmd_report(self, request):
        return ok(self.id)

    def cmd_status(self, request):
        status = NodeStatus(pid=1, ready=True, metrics=str(self.address))
        self.fill_service_status(status)
        return reply_of(status)

    def cmd_logs(self, request):
        return ok(**grammar.unstructure(LogPage(incarnation=self.id, lines=[], next=0, since=2.0**40)))

    def cmd_turn(self, request):
        return Deferred()

    def cmd_cancel(self, request):
        return ok()

    def cmd_operators(self, request):
        return ok(
            operators={"task": "app.py", "flow": "app.py"},
            flows=["flow"],
            pooled=["task"],
            threads=1,
            processes=1,
            labels=[self.id],
            build=self.id,
            declares=grammar.unstructure(Declaration().with_queues(["mail"])),
            format=LEDGER_FORMAT,
        )


class Cluster:
    """A storage node, a leader, a standby, and the kind of client that a gateway has."""

    def __init__(self, monkeypatch):
        self.network = network = MemoryNetwork(monkeypatch)
        storage = StorageAddress(1, "s1", Address("a", 5001))
        nodes = {storage.address: StorageNode(network, Member("1:a", 1, "s1", "a:5001"), Config(), ())}
        self.schedulers = []
        for number in (1, 2):
            me = NodeAddress(f"sc{number}", Address("a", 2000 + number))
            executions = Executions(LeastActive(), me.id, 20.0, 100)
            nodes[me.address] = SchedulerNode(network, me, executions, storage=[storage], failover=True)
            self.schedulers.append(nodes[me.address])
        for address, node in nodes.items():
            network.listen(address, node)
            node.start()
        self.talk = Conversation(["a:2001"], "test", network.seconds)
        self.connections = Connections(network)
        self._numbers = count()
        network.run(10)

    def call(self, call):
        return self.network.result(self.connections.drive(call))

    def start_pod(self, address=None):
        number = next(self._numbers)
        pod = Pod(number, address or Address(f"pod{number}", 4001))
        self.network.listen(pod.address, pod)
        for scheduler in self.schedulers:
            scheduler.cmd_register(Register(pod.id, str(pod.address), ephemeral=True))
        self.network.run()
        return pod

    def kill(self, pod):
        self.network.close(pod.address)
        self.network.run()

    def stop(self, pod):
        for scheduler in self.schedulers:
            scheduler.cmd_leaving(Leaving(pod.id))
        self.kill(pod)

    def health(self):
        return health_of([SERVER, *self.call(self.talk.status())])

    def samples(self):
        """Return the name, labels and value of every sample of every node's metrics."""
        metrics = (metric for port in self.network.ports.values() for metric in port.metrics())
        return [(metric.name, labels, value) for metric in metrics for labels, value in metric.values]

    def demand(self):
        return sum(value for name, _, value in self.samples() if name in ("queue_depth", "queue_running"))

    def submit(self, operator):
        return self.call(self.talk.ask_leader(Run("1", (operator,), durable=True))).words[0]


@pytest.fixture
def cluster(monkeypatch):
    return Cluster(monkeypatch)


OPERATOR = """
import os, time

class {name}:
    {options}

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        with open({calls!r}, "a") as calls:
            calls.write(input + "\\n")
        {body}
        return previous_output + "+"
"""


def define(system, name, body, options=""):
    """Add an operator; return a function that lists the inputs it was called with."""
    calls = Path(system.folder, f"{name}.calls")
    calls.touch()
    text = OPERATOR.format(name=name, options=options, calls=str(calls), body=body)
    Path(system.folder, f"{name}.py").write_text(text)
    return lambda: calls.read_text().split()
