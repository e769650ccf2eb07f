"""A PCS reports a planned restart for a limited time."""

from dida.machine.pcs import node
from dida.machine.pcs.messages import Start, Stop
from dida.protocols.wire.messages import Status
from tests.support.fake_pcs import FakeTable


def test_a_worker_that_does_not_come_back_ceases_to_count_as_restarting(monkeypatch):
    now = 0.0
    monkeypatch.setattr(node, "monotonic", lambda: now)
    pcs = node.PcsNode("pcs", table := FakeTable())
    table.start(Start("worker", "w1", "localhost:4001"))
    pcs.cmd_stop(Stop(id="w1", back_within=75))
    assert pcs.cmd_status(Status()).object["restarting"] == ["w1"]
    now = 75.0
    assert "restarting" not in pcs.cmd_status(Status()).object
