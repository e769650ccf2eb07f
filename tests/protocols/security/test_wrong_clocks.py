"""A machine's certificates become valid again by themselves once its clock is right."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from dida.base.addresses import Address
from dida.client.connections import membership
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import MachineFolder
from dida.protocols.security import authority
from dida.protocols.wire.cluster import ClusterSettings, Ports
from dida.supervisor.certificates import RenewCertificates

NOW = datetime(2027, 1, 1, tzinfo=UTC)
SETTINGS = ClusterSettings(("host1", "host2"), Ports(), 90 * 86_400)


def certify_at(time, folder, monkeypatch):
    monkeypatch.setattr(membership, "time_of_day", time.timestamp)
    monkeypatch.setattr(membership, "utc", lambda: time)
    return not RenewCertificates(folder, 1).prepare_start(time.timestamp())


def all_are_valid(folder):
    certificates = map(authority.load, folder.path.glob("*.pem"))
    return all(each.not_valid_before_utc < NOW < each.not_valid_after_utc for each in certificates)


@pytest.mark.parametrize("days", [60, 5000, -200, -20_000])
@pytest.mark.parametrize("at_founding", [False, True])
def test_a_server_recovers_from_its_own_wrong_clock(tmp_path, monkeypatch, days, at_founding):
    folder = MachineFolder(tmp_path)
    wrong = NOW + timedelta(days)
    registrar.found(folder, "host1", SETTINGS, 1, wrong if at_founding else NOW)
    certify_at(wrong, folder, monkeypatch)
    certify_at(NOW, folder, monkeypatch)
    assert all_are_valid(folder)


@pytest.mark.parametrize("days", [60, -200])
def test_a_worker_skips_a_server_whose_clock_is_wrong(tmp_path, monkeypatch, days):
    def ask(server, authority, request):
        time = NOW + timedelta(days * (server.host == "host1"))
        return msgspec.to_builtins(registrar.Registrar(folder).renew(request, time))

    folder = MachineFolder(tmp_path)
    registrar.found(folder, "host1", SETTINGS, 1, NOW - timedelta(100))
    folder.change(role="worker")
    monkeypatch.setattr(membership, "_ask", ask)
    certify_at(NOW, folder, monkeypatch)
    assert all_are_valid(folder)


@pytest.mark.parametrize("days", [3, -200])
@pytest.mark.parametrize("by_earlier_release", [False, True])
def test_a_worker_that_joined_under_a_wrong_clock_waits_for_a_renewal(tmp_path, monkeypatch, days, by_earlier_release):
    def ask(address, authority, request):
        answer = server.admit if hasattr(request, "token") else server.renew
        return msgspec.to_builtins(answer(request, server_time))

    registrar.found(MachineFolder(tmp_path / "host1"), "host1", SETTINGS, 1, NOW)
    server = registrar.Registrar(MachineFolder(tmp_path / "host1"))
    server_time = NOW + timedelta(days)
    monkeypatch.setattr(membership, "_ask", ask)
    monkeypatch.setattr(membership, "time_of_day", NOW.timestamp)
    folder = MachineFolder(tmp_path / "gpu1")
    membership.join(folder, Address("host1", 1), server.invite("worker", server_time), "gpu1", 1, server.certificate)
    if by_earlier_release:
        state = msgspec.to_builtins(folder.machine)
        state.pop("valid_from", None)
        state |= {"renew_at": (NOW + timedelta(45)).timestamp(), "expires": (NOW + timedelta(90)).timestamp()}
        (folder.path / "machine.json").write_bytes(msgspec.json.encode(state))
    assert not certify_at(NOW, folder, monkeypatch)
    server_time = NOW
    assert certify_at(NOW, folder, monkeypatch)
    assert all_are_valid(folder)
