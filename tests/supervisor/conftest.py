"""What the supervisor's tests share."""

import pytest

from dida.process import slowdown


@pytest.fixture(autouse=True)
def _idle_machine(request, monkeypatch):
    """Keep the load on pytest's own process from stretching the timeouts that tests measure in virtual time."""
    if not request.node.get_closest_marker("system"):
        monkeypatch.setattr(slowdown, "SCHEDULER_STATISTICS", request.path / "absent")
