"""A PCS reports a planned restart for a limited time."""

import pytest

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


@pytest.mark.parametrize(("is_started", "seconds"), [(True, 75.0), (False, 10.0)])
def test_senders_are_told_of_a_replacement_only_briefly_unless_the_node_is_started(monkeypatch, is_started, seconds):
    now = 0.0
    monkeypatch.setattr(node, "monotonic", lambda: now)
    pcs = node.PcsNode("pcs", table := FakeTable())
    table.start(start := Start("scheduler", "sc1", "localhost:2000"))
    pcs.cmd_stop(Stop(id="sc1", replaced_within=75))
    if is_started:
        table.ready_at_once = False
        table.start(start)
    now = seconds - 1
    status = pcs.cmd_status(Status()).object
    assert (status["replacing"], status.get("restarting")) == (["sc1"], None)
    now = seconds
    assert "replacing" not in pcs.cmd_status(Status()).object
