"""What a server tells its platform and its log while its storage node does not serve."""

from types import SimpleNamespace

import pytest

from dida.errors import Unreachable
from dida.protocols.wire.cluster import ClusterSettings, Ports
from dida.protocols.wire.messages import Ok
from dida.supervisor import progress
from dida.supervisor.server import readiness
from dida.supervisor.server.readiness import WatchStorage
from tests.support.reporter import RecordingReporter

SETTINGS = ClusterSettings(("a", "c", "d"), Ports(), 3600, numbered=("a", "b", "c", "d"))
SERVING = {"ready": True}
WAITING = {"ready": False, "waits_for": ["s3"]}


class Server:
    """The server `a`, in virtual time."""

    def __init__(self):
        self.now = 0.0
        self.status = None
        self.reporter = RecordingReporter()
        folder = SimpleNamespace(machine=SimpleNamespace(name="a", settings=SETTINGS))
        self.watch = WatchStorage(folder, self, self.reporter)

    def ask(self, address, request, timeout):
        assert (address.host, address.port) == ("a", SETTINGS.ports.storage)
        if self.status is None:
            raise Unreachable("cannot connect")
        return Ok((), self.status)

    def reports(self, status, seconds=1):
        self.status = status
        for _ in range(seconds):
            self.watch.run_once(0.0)
            self.now += 1


@pytest.fixture
def server(monkeypatch):
    server = Server()
    for module in (progress, readiness):
        monkeypatch.setattr(module, "monotonic", lambda: server.now)
    return server


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (WAITING, "for c: start it with its data"),
        ({"ready": False, "waits_for": ["s3", "s4"]}, "for c and d: start them"),
        ({"ready": False, "waits_for": ["s9"]}, "for s9: "),
        ({"ready": False, "waits_for": []}, "for s1, which serves once"),
        ({"ready": False}, "for s1, which serves once"),
        (None, "for s1, which does not answer"),
    ],
)
def test_a_server_that_starts_without_serving_says_at_once_what_it_waits_for(server, status, expected):
    server.reports(status)
    assert server.watch.obstacle.startswith(f"waiting {expected}")
    (line,) = server.reporter.lines
    assert line.startswith(f"waiting  {expected}")
    assert ("dida recover" in line) == bool(status and status.get("waits_for"))


def test_a_server_is_ready_only_while_its_storage_node_serves(server):
    assert server.watch.obstacle
    for status in (SERVING, WAITING, SERVING, None, SERVING):
        server.reports(status)
        assert (server.watch.obstacle == "") == (status is SERVING)


def test_a_server_stays_ready_during_a_change_of_the_view(server):
    status = {"ready": False, "waits_for": []}
    for _ in range(3):
        server.reports(SERVING)
        server.reports(status, seconds=2)
        assert server.watch.obstacle == ""
    server.reports(status, seconds=5)
    assert server.watch.obstacle


def test_a_short_interruption_is_not_logged(server):
    for _ in range(5):
        server.reports(SERVING)
        server.reports(WAITING, seconds=2)
    assert server.reporter.lines == []


def test_a_long_wait_is_repeated_in_the_log_and_so_is_its_end(server):
    server.reports(SERVING)
    server.reports(WAITING, seconds=25)
    server.reports(SERVING, seconds=5)
    *waits, end = server.reporter.lines
    assert len(waits) == 2 and all(line.startswith("waiting  for c: ") for line in waits)
    assert end == "ready    s1 is serving"
