"""What the tests of the supervisor share."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from dida.base.addresses import Address
from dida.errors import TimedOut
from dida.machine.pcs import node_process
from dida.process.progress_deadline import Activity
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.node_entry import NodeEntry
from dida.supervisor.layout import Node
from dida.supervisor.settings import settings


def stopping_worker(monkeypatch, busy_until, status=lambda clock: succeed(Ok()), within=None):
    """Return the times at which a worker with a drain of 30 s gets which signal from its PCS."""
    clock, signals = Clock(), []
    link = SimpleNamespace(ask=lambda request, seconds: status(clock))
    monkeypatch.setattr(node_process, "link_to", lambda *arguments: link)
    monkeypatch.setattr(node_process, "activity", lambda pid, **_: Activity(0, clock.seconds() < busy_until))
    node = node_process.NodeProcess(clock, NodeEntry("w1", "worker", "a:2", 2, "ready"), None, drain=30, grace=3)
    monkeypatch.setattr(node, "_signal", lambda name: signals.append((name, clock.seconds())))
    node.end(within)
    clock.pump([0.5] * 400)
    return signals[2:]


@pytest.fixture
def project(tmp_path, monkeypatch):
    def load(text, **flags):
        (tmp_path / "dida.toml").write_text(text)
        return settings(flags)

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DIDA_INSECURE_NETWORK", raising=False)
    return load


@pytest.fixture
def reporter():
    said = []
    return SimpleNamespace(warn=said.append, said=said)


WORKER = Node("worker", "w1", Address("localhost", 1))


class BusyWorkers:
    """Takes the place of `Control`. Every drain is long, and the reply to starting the node `unanswered` is lost."""

    def __init__(self, unanswered=""):
        self.options = {"w1": []}
        self._unanswered = unanswered

    def table(self):
        return SimpleNamespace(nodes=[NodeEntry(id, "worker", "localhost:1", 1, "ready") for id in self.options])

    def start(self, layout, nodes, options):
        (node,) = nodes
        self.options[node.id] = options
        if node.id == self._unanswered:
            raise TimedOut("no reply")

    def stop(self, entry, forget=False, on_long_drain=lambda: None):
        on_long_drain()
        del self.options[entry.id]

    def await_ready(self, nodes, app):
        pass

    def check_imports(self, nodes, app):
        return []
