"""The row that `dida status` shows for a worker that is stopping."""

from dida.console.tables import NodeState, status_lines


def test_the_time_left_to_drain_has_a_unit():
    worker = NodeState("w1", "worker", "localhost:4001", "ready", {"ready": True, "draining": True, "drain_left": 3570})
    assert "draining, 3570 s left" in "\n".join(status_lines([worker], width=None, verbose=False))
