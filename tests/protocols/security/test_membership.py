"""Invitations, renewal and the roster, without a network."""

import random
from datetime import UTC, datetime, timedelta
from functools import reduce

import pytest
from msgspec.structs import replace

from dida.base.permissions import Permission
from dida.errors import DidaError, Forbidden
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import TOKENS, Machine, MachineFolder
from dida.protocols.security import authority, tokens
from dida.protocols.wire.cluster import ClusterSettings, Member, Ports, Roster
from tests.protocols.security.support import HOUR

NOW = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.fixture
def server(tmp_path):
    folder = MachineFolder(tmp_path / "host1")
    registrar.found(folder, "host1", ClusterSettings(("host1", "host2"), Ports(), 60), 1, NOW)
    return registrar.Registrar(folder)


def join(server, path, role, name, token=None):
    key = registrar.make_key(path)
    request = registrar.join_request(key, token or server.invite(role, NOW + HOUR), name, 1)
    enrolment, folder = server.admit(request, NOW), MachineFolder(path)
    (path / "ca.pem").write_text(server.certificate)
    folder.store(Machine(name, role, enrolment.settings, authority.key_hash(key.public_key())), enrolment, 1, 0)
    return folder


def test_no_change_to_a_token_goes_unnoticed(server, tmp_path):
    token, key = server.invite("viewer", NOW + HOUR), registrar.make_key(tmp_path / "laptop")
    for at, letter in enumerate(token):
        changed = token[:at] + ("B" if letter == "A" else "A") + token[at + 1 :]
        with pytest.raises(DidaError):
            server.check(registrar.join_request(key, changed, "laptop", 0), NOW)
    request = registrar.join_request(key, token, "laptop", 0)
    assert server.check(request, NOW + HOUR)[0].role == "viewer"
    with pytest.raises(Forbidden, match="expired"):
        server.check(request, NOW + HOUR + timedelta(seconds=1))
    with pytest.raises(Forbidden, match="not signed"):
        server.check(replace(request, name="other"), NOW)


def test_only_servers_get_the_key_of_the_authority(server, tmp_path):
    for role, name in (("server", "host2"), ("worker", "gpu1"), ("admin", "laptop")):
        assert (join(server, tmp_path / name, role, name).path / "ca.key").exists() == (role == "server")


def test_renewal_needs_the_key_but_no_valid_certificate(server, tmp_path):
    worker, thief = (join(server, tmp_path / name, "worker", name) for name in ("gpu1", "gpu2"))
    request, later = registrar.renew_request(worker, 2), NOW + 10_000 * HOUR
    assert set(server.renew(request, later).certificates) == {"gpu1-pcs", "gpu1-w1", "gpu1-w2"}
    with pytest.raises(Forbidden, match="not signed"):
        server.renew(replace(registrar.renew_request(thief, 2), certificate=request.certificate), later)
    server.remove("gpu1")
    with pytest.raises(Forbidden, match="removed"):
        server.renew(request, later)


def test_a_slow_renewal_does_not_forget_new_workers(server, tmp_path):
    worker = join(server, tmp_path / "gpu1", "worker", "gpu1")
    slow, fast = (server.renew(registrar.renew_request(worker, count), NOW) for count in (1, 3))
    worker.store(worker.machine, fast, 3, 100)
    worker.store(worker.machine, slow, 1, 105)
    assert (worker.machine.workers, worker.machine.expires) == (3, 160)


def test_a_full_roster_still_lets_a_server_be_replaced(server, tmp_path, monkeypatch):
    join(server, tmp_path / "old", "server", "host2")
    monkeypatch.setattr(registrar, "MAX_MEMBERS", 2)
    with pytest.raises(DidaError, match="which is the limit"):
        join(server, tmp_path / "gpu1", "worker", "gpu1")
    new = join(server, tmp_path / "new", "server", "host2")
    assert new.machine.key in new.roster().active()


def test_a_server_that_joins_again_revokes_its_old_key_and_invitation(server, tmp_path):
    token = server.invite("server", NOW + HOUR)
    old = join(server, tmp_path / "old", "server", "host2", token)
    new = join(server, tmp_path / "new", "server", "host2")
    assert new.roster().revoked() == [old.machine.key]
    with pytest.raises(Forbidden, match="get a new one"):
        join(server, tmp_path / "again", "server", "host2", token)


def test_access_tokens_outlive_the_server_that_made_them(server, tmp_path):
    first, second = MachineFolder(tmp_path / "host1"), join(server, tmp_path / "host2", "server", "host2")

    def names_after_copy(source, target):
        theirs = source.update_roster(lambda roster: roster)
        target.update_roster(lambda roster: roster.merged(theirs))
        return {each.name for each in tokens.entries(target.path / TOKENS)}

    tokens.new(first.path / TOKENS, Permission.VIEWER, "a")
    tokens.new(second.path / TOKENS, Permission.VIEWER, "b")
    assert names_after_copy(second, first) == names_after_copy(first, second) == {"a", "b"}
    tokens.revoke(first.path / TOKENS, "b")
    (second.path / TOKENS).unlink()
    server.remove("host2")
    assert names_after_copy(second, first) == names_after_copy(first, second) == {"a"}


@pytest.mark.parametrize("seed", range(50))
def test_rosters_merge_in_any_order(seed):
    rng = random.Random(seed)

    def some(value):
        return {key: value() for key in rng.sample("abcde", rng.randint(0, 4))}

    def member():
        return Member(rng.choice("xy"), "worker", rng.random())

    copies = [Roster(some(member), *(some(lambda: rng.random() < 0.5) for _ in range(2))) for _ in range(4)]
    merged = reduce(Roster.merged, copies)
    assert reduce(Roster.merged, rng.sample(copies * 2, 8)) == merged
    assert all(set(each.removed) <= set(merged.revoked()) for each in copies)
