"""What a machine and a server's PCS say to each other, without a network."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from OpenSSL import SSL
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from dida.base.addresses import Address
from dida.client.connections import membership
from dida.errors import BadRequest, DidaError, Forbidden
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.registrar import Registrar
from dida.machine.pcs import cluster
from dida.machine.pcs.backups import BackupPort
from dida.machine.pcs.cluster import ClusterPort
from dida.process.clock import utc
from dida.protocols.security import authority
from dida.protocols.security.credentials import Credentials
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.status import PcsStatus
from tests.protocols.security.support import HOUR, SETTINGS, join, request_of
from tests.support.statuses import filled_by


@pytest.fixture
def first(tmp_path):
    registrar.found(folder := MachineFolder(tmp_path / "host1"), "host1", SETTINGS, 1, utc())
    return folder


def answer_with(monkeypatch, answer):
    connection = SimpleNamespace(ask=lambda *args: answer(), close=lambda: None)
    for name in ("Connection", "Connections"):
        monkeypatch.setattr(membership, name, lambda *args: connection)


def test_a_joiner_trusts_only_the_pinned_certificate(first, tmp_path, monkeypatch):
    """OpenSSL reads blocks of PEM that cryptography skips."""
    said = ClusterPort(Clock(), first.path).authority()
    other = authority.create(tmp_path / "other", "dida", utc()).read_text()
    text = said.words[0] + other.replace(" CERTIFICATE-", " TRUSTED CERTIFICATE-")
    answer_with(monkeypatch, lambda: Ok((text,), said.object))
    token = Registrar(first).invite("viewer", utc() + HOUR)
    assert membership.introduction_of(Address("host1", 10_000), token).authority == (first.path / "ca.pem").read_text()


def test_a_worker_machine_does_not_introduce_itself_as_a_server(first, tmp_path):
    with pytest.raises(BadRequest, match="not a server"):
        ClusterPort(Clock(), join(first, tmp_path / "gpu1", "worker", "gpu1").path).authority()


def test_a_running_pcs_follows_a_corrected_list_of_servers(first, tmp_path):
    port = ClusterPort(Clock(), first.path)
    first.change(settings=replace(SETTINGS, servers=("host1", "other")))
    assert filled_by(port, PcsStatus)["absent"] == ["other"]
    join(first, tmp_path / "other", "server", "other")
    assert ("storage", "s2", Address("other", 5001)) in port.other_nodes()


def test_a_server_does_not_admit_its_own_replacement(first, tmp_path, monkeypatch):
    """Behind a NAT router, it cannot reach itself by its name."""
    monkeypatch.setattr(cluster, "listens", lambda *args: succeed(False))
    request, results = request_of(first, tmp_path / "new", "server", "host1"), []
    Deferred.fromCoroutine(ClusterPort(Clock(), first.path).enrol(request, "new")).addBoth(results.append)
    assert first.roster().revoked() == []
    assert "host1 is running" in str(results[0].value)


@pytest.mark.parametrize("replaced", [False, True])
def test_the_roster_of_a_removed_server_is_not_copied(first, tmp_path, monkeypatch, replaced):
    second = join(first, tmp_path / "host2", "server", "host2")
    answer_with(monkeypatch, lambda: ClusterPort(Clock(), second.path).roster("", None))
    sync = membership.RosterSync(first, Address("host2", 10_000))
    join(second, tmp_path / "early", "admin", "early")
    sync.pull()
    join(first, tmp_path / "new", "server", "host2") if replaced else Registrar(first).remove("host2")
    join(second, tmp_path / "late", "admin", "late")
    with pytest.raises(Forbidden, match="host2 has been removed") as caught:
        sync.pull()
    assert not isinstance(caught.value, membership.Removed)
    assert {each.name for each in first.roster().members.values()} == {"host1", "host2", "early"}


def test_a_server_that_has_joined_again_elsewhere_is_copied(first, tmp_path, monkeypatch):
    join(first, tmp_path / "old", "server", "host2")
    Registrar(first).remove("host2")
    worker = join(first, tmp_path / "gpu1", "worker", "gpu1")
    new = join(first, tmp_path / "new", "server", "host2")
    answer_with(monkeypatch, lambda: ClusterPort(Clock(), new.path).roster("", None))
    membership.RosterSync(worker, Address("host2", 10_000)).pull()
    assert new.machine.key in worker.roster().active()


def test_a_removed_server_cannot_remove_others(first, tmp_path, monkeypatch):
    join(first, tmp_path / "host2", "server", "host2")
    answer_with(monkeypatch, lambda: Error("forbidden", ("removed",), {"removed": True}))
    sync = membership.RosterSync(first, Address("host2", 10_000))
    with pytest.raises(membership.Removed):
        sync.pull()
    Registrar(first).remove("host2")
    with pytest.raises(DidaError) as caught:
        sync.pull()
    assert not isinstance(caught.value, membership.Removed)


def test_a_machine_that_is_removed_while_a_node_connects_is_refused(first, tmp_path):
    worker, refusals = join(first, tmp_path / "gpu1", "worker", "gpu1"), []
    client = SSL.Connection(Credentials(first.path, "sc1").client("gpu1", refusals.append))
    server = SSL.Connection(Credentials(worker.path, "gpu1-w1").server())
    client.set_connect_state()
    server.set_accept_state()
    Registrar(first).remove("gpu1")
    for sender, receiver in ((client, server), (server, client), (client, server)):
        with suppress(SSL.Error):
            sender.do_handshake()
        receiver.bio_write(sender.bio_read(2**16))
    assert refusals == ["gpu1 has been removed from the cluster"]


def test_an_interrupted_removal_shows_until_it_is_repeated(first, tmp_path):
    second = join(first, tmp_path / "host2", "server", "host2")
    port = ClusterPort(Clock(), first.path)
    first.learn(replace(port.servers, leaving="host2").without_leaver())
    assert filled_by(port, PcsStatus)["unrevoked"] == ["host2"]
    Deferred.fromCoroutine(port.remove("host2"))
    assert first.roster().revoked() == [second.machine.key]
    assert "unrevoked" not in filled_by(port, PcsStatus)


def test_an_export_of_the_authoritys_key_is_logged(first, tmp_path, monkeypatch):
    first.path.rename(tmp_path / "cluster")
    monkeypatch.setattr("dida.protocols.connections.tls.mine", object)
    with capturedLogs() as events:
        BackupPort(tmp_path).setup(secrets=False)
        BackupPort(tmp_path).setup(secrets=True)
    assert ["authority's key" in each["log_format"] for each in events] == [True]
