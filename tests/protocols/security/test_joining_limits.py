"""Which machines count against the limit of members, and the call with which a server checks a joiner's name."""

from datetime import timedelta

import pytest
from msgspec.structs import replace
from pytest_twisted import ensureDeferred
from twisted.internet.task import Clock

from dida.errors import BadRequest, Forbidden, Unavailable
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import MachineFolder
from dida.machine.pcs.cluster import MAX_FAILURES, ClusterPort
from dida.process.clock import utc
from dida.protocols.wire.cluster import MAX_MEMBERS, ClusterSettings, Member, Ports, Roster
from dida.supervisor import call_back, leaving
from tests.support.fakes import the_reactor
from tests.support.memory_cluster import WORKER, MemoryCluster
from tests.support.reporter import RecordingReporter
from tools.harness.nodes import free_port

DAY = timedelta(days=1)


def fill(folder):
    """Fill a roster to its limit with machines that have just joined."""
    room = MAX_MEMBERS - len(folder.roster().members)
    members = {f"{n:032x}": Member(f"pod{n}", "worker", utc().timestamp()) for n in range(room)}
    folder.update_roster(Roster(members).merged)


def request_of(server, path, name, now):
    return registrar.join_request(registrar.make_key(path / name), server.invite("worker", now + DAY), name, 1)


def test_a_revoked_machine_makes_room_and_cannot_return(tmp_path):
    cluster = MemoryCluster(tmp_path)
    server = registrar.Registrar(cluster.folder("a"))
    fill(cluster.folder("a"))
    request = request_of(server, tmp_path, "new", utc())
    with pytest.raises(BadRequest, match="which is the limit"):
        server.admit(request, utc())
    server.remove(WORKER)
    assert server.admit(request, utc()).certificates
    with pytest.raises(Forbidden, match="removed"):
        server.renew(registrar.renew_request(cluster.folder(WORKER), 1), utc() + 1000 * DAY)


def test_an_absent_machine_makes_room_and_counts_again_once_it_returns(tmp_path):
    cluster = MemoryCluster(tmp_path)
    folder = cluster.folder("a")
    server = registrar.Registrar(folder)
    fill(folder)
    later = utc() + 31 * DAY
    server.admit(request_of(server, tmp_path, "new", later), later)
    before = folder.roster()
    assert before.count_present(later.timestamp()) == 1
    assert server.renew(registrar.renew_request(cluster.folder(WORKER), 1), later).certificates
    merged = before.merged(folder.roster())
    assert merged == folder.roster().merged(before)
    assert merged.count_present(later.timestamp()) == 2


def test_remove_says_when_it_voids_an_invitation(tmp_path):
    cluster = MemoryCluster(tmp_path)
    for is_voided in (True, False):
        reporter = RecordingReporter()
        leaving.remove(cluster.folder("a"), WORKER, cluster.peers_of("a"), reporter)
        assert any("invitation" in line for line in reporter.warnings) == is_voided


@ensureDeferred
async def test_a_machine_joins_only_if_its_name_leads_to_it(tmp_path):
    folder = MachineFolder(tmp_path / "a")
    ports = Ports(workers=free_port())
    registrar.found(folder, "a", ClusterSettings(("a",), ports, 60), 1, utc())
    port = ClusterPort(the_reactor(), folder.path)
    request = request_of(registrar.Registrar(folder), tmp_path, "127.0.0.1", utc())
    for _ in range(MAX_FAILURES + 1):  # waiting does not lock the machine out
        with pytest.raises(Unavailable, match=rf"cannot reach this machine at 127.0.0.1:{ports.workers}.*--host") as no:
            await port.enrol(replace(request, nonce="nobody listens"), "peer")
    assert no.value.object["waiting_for"].startswith("a to reach this machine")
    with call_back.answering("127.0.0.1", ports.workers) as nonce:
        with pytest.raises(Unavailable, match="something else answers"):
            await port.enrol(replace(request, nonce="of another machine"), "peer")
        assert len(folder.roster().members) == 1
        await port.enrol(replace(request, nonce=nonce), "peer")
    assert len(folder.roster().members) == 2


def test_a_join_waits_for_its_name_for_a_stated_time_and_then_warns(monkeypatch):
    clock, reporter = Clock(), RecordingReporter()
    monkeypatch.setattr(call_back, "monotonic", clock.seconds)
    monkeypatch.setattr(call_back, "sleep", clock.advance)

    def join(must_be_reached, **details):
        if clock.seconds() < 40 and must_be_reached:
            raise Unavailable("no", object=details)

    with pytest.raises(Unavailable):
        call_back.retry_until_reached(join, reporter)
    assert not reporter.lines
    call_back.retry_until_reached(lambda asks: join(asks, waiting_for="DNS"), reporter)
    assert "has joined, but is of no use while no" in reporter.warnings[0]
    assert (clock.seconds(), reporter.lines[0]) == (30, "waiting  for DNS, for up to 30 s in all")
    call_back.retry_until_reached(lambda asks: join(asks, waiting_for="DNS"), reporter)
    assert clock.seconds() == 40
