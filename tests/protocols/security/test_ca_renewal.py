"""The renewal of a CA and of one machine's certificates, and the warnings before an end, without a network."""

from datetime import date, timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec.structs import replace
from twisted.internet.defer import succeed
from twisted.internet.interfaces import IReactorPluggableNameResolver
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import MemoryReactorClock
from zope.interface import directlyProvides

from dida.base.addresses import Address
from dida.cli.protect import ca
from dida.client.admin.worker_certificate import _merged
from dida.client.connections.membership import RosterSync
from dida.errors import UserError
from dida.machine.cluster import registrar
from dida.machine.cluster.invitations import Invitation
from dida.machine.pcs.backups import system_name
from dida.process.clock import utc
from dida.protocols.connections import tls
from dida.protocols.security import authority, ca_renewal, expiry
from dida.protocols.security.client import Access
from dida.protocols.security.credentials import Credentials, FetchedAuthority
from dida.protocols.security.identity import Identity
from dida.protocols.security.pinning import end_of, pin_of, pinned_token
from dida.protocols.security.tokens import Token
from dida.protocols.wire.status import NodeStatus
from dida.protocols.wire.tokens import WorkerView
from dida.services.node_setup import security
from dida.supervisor import founding
from dida.supervisor.backup.health import lost_keys
from dida.supervisor.certificates import RenewLocalCertificates
from tests.support.memory_cluster import MemoryCluster
from tests.support.mortal_ca import give_an_end
from tests.support.statuses import filled_by

DAY = timedelta(days=1)
S1 = Identity("dida", "storage", "s1")


@pytest.fixture
def folder(tmp_path):
    authority.create(tmp_path / "tls", "dida", utc())
    return tmp_path / "tls"


@pytest.fixture
def cluster(tmp_path):
    """A cluster whose CA expires in ten days."""
    cluster = MemoryCluster(tmp_path)
    first, *others = (cluster.folder(name).path for name in ("a", "b", "c", "w", "laptop"))
    cluster.original = give_an_end(first, utc() + 10 * DAY, *others)
    return cluster


def renew(folder, *words):
    return CliRunner().invoke(ca, ["renew", *words, "--folder", str(folder)], catch_exceptions=False).output


def renewed(cluster, name="a"):
    assert ca_renewal.renew(cluster.folder(name).path)
    return cluster.folder(name).authority()


def test_a_new_ca_never_expires(folder):
    assert authority.load(folder / "ca.pem").not_valid_after_utc.year == 9999
    assert "needs no renewal" in renew(folder, "ca")


@pytest.mark.parametrize("days", [-400, 10, 20_000])
def test_the_end_is_read_without_the_cryptography_package(folder, days):
    ends = (utc() + days * DAY).replace(microsecond=0)
    assert end_of(give_an_end(folder, ends)) == ends.timestamp()


@pytest.mark.parametrize(("days", "is_renewed"), [(31, False), (29, True), (-1, True)])
def test_a_plain_renewal_includes_a_ca_at_its_end(folder, days, is_renewed):
    old = give_an_end(folder, utc() + days * DAY)
    authority.issue(folder, S1, utc())
    credentials, key = Credentials(folder, "s1"), (folder / "ca.key").read_bytes()
    assert ("each other machine" in renew(folder)) == is_renewed
    assert (credentials.issuer.not_valid_after_utc.year == 9999) == is_renewed
    assert pin_of((folder / "ca.pem").read_text()) == pin_of(old) and (folder / "ca.key").read_bytes() == key
    assert Access.given(folder).cluster == "dida"


def test_the_ca_of_another_tool_is_left_alone(tmp_path):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=Company")
    (tmp_path / "ca.key").write_bytes(authority.secret_of(key))
    (tmp_path / "ca.pem").write_text(
        ca_renewal.as_pem([authority.ca_builder(name, key.public_key(), ["x:y"]).sign(key, SHA256())])
    )
    old = give_an_end(tmp_path, utc() + DAY)
    assert "renew it with the tool" in renew(tmp_path)
    with pytest.raises(UserError, match="another tool"):
        renew(tmp_path, "ca")
    assert (tmp_path / "ca.pem").read_text() == old


def test_the_command_leaves_a_members_certificates_their_key(cluster):
    server = cluster.folder("a")
    before = {path: path.read_bytes() for path in server.path.iterdir()}
    renew(server.path)  # its certificates last an hour
    assert [path.name for path, content in before.items() if path.read_bytes() != content] == ["ca.pem"]
    with pytest.raises(UserError, match="renews itself"):
        renew(server.path, "a-pcs")


def test_all_machines_agree_after_two_servers_have_renewed(cluster):
    renewals = {renewed(cluster, "a"), renewed(cluster, "b")}
    for name, server in ("ab", "ba", "ca", "wc"):
        RosterSync(cluster.folder(name), Address(server, 1), cluster.peers_of(name)).pull()
    [agreed] = {cluster.folder(name).authority() for name in "abcw"}
    assert agreed in renewals


def test_a_client_gets_the_renewal_with_its_certificates(cluster):
    new, laptop = renewed(cluster), cluster.folder("laptop")
    enrolment = registrar.Registrar(cluster.folder("a")).renew(registrar.renew_request(laptop, 0), utc())
    laptop.store(laptop.machine, enrolment, 1, utc().timestamp())
    assert laptop.authority() == new


def test_only_a_later_certificate_that_the_ca_has_signed_is_adopted(cluster, folder):
    worker, new = cluster.folder("w"), renewed(cluster)
    genuine = x509.load_pem_x509_certificate(new.encode())
    other_key = authority.load_key(folder / "ca.key")
    unsigned = authority.ca_builder(genuine.subject, genuine.public_key(), authority.names_in(genuine))
    for offered in (
        "nonsense",
        (folder / "ca.pem").read_text(),
        ca_renewal.as_pem([unsigned.sign(other_key, SHA256())]),
    ):
        worker.learn_authority(offered)
        assert worker.authority() == cluster.original
    worker.learn_authority(new)
    worker.learn_authority(cluster.original)
    assert worker.authority() == new


def test_invitations_backups_and_data_belong_to_the_renewed_ca(cluster, folder, tmp_path):
    server, data = cluster.folder("a"), tmp_path / "data"
    token, name = registrar.Registrar(server).invite("server", utc() + DAY), system_name(server.path.parent)
    (data / "s1").mkdir(parents=True)
    (data / "s1/identity.json").write_text('{"role": "storage", "id": "s1"}')
    founding.mark(data, server)
    new, foreign = renewed(cluster), (folder / "ca.pem").read_text()

    assert Invitation.parse(token).is_for(new.encode()) and not Invitation.parse(token).is_for(foreign.encode())
    assert system_name(server.path.parent) == name
    founding.check_data_of_joiner(data, new)
    with pytest.raises(UserError, match="another system"):
        founding.check_data_of_joiner(data, foreign)

    def backup(pem, secrets):
        return SimpleNamespace(name="b", secrets=secrets, scheduled=1.0, setup=SimpleNamespace(authority=pem))

    assert lost_keys([backup(new, b""), backup(cluster.original, b"keys")], "here")
    assert not lost_keys([backup(foreign, b""), backup(cluster.original, b"keys")], "here")


def test_a_recovery_renews_a_ca_that_has_expired_since_the_backup(cluster):
    old = give_an_end(cluster.folder("a").path, utc() - DAY)
    cluster.recover("a")
    new = cluster.folder("a").authority()
    assert end_of(new) > utc().timestamp() and ca_renewal.before_renewal(new) == old


def test_a_server_without_the_renewal_undoes_nothing_on_a_token_worker(cluster):
    view = WorkerView(renewed(cluster), cluster.folder("a").machine.settings, (0, ""), {}, ["stolen"])
    assert _merged(view, replace(view, authority=cluster.original, revoked=[])) == view


@pytest.mark.parametrize(("age", "is_renewed"), [(182, False), (183, True), (400, True), (-1, True)])
def test_one_machine_renews_at_half_the_lifetime_or_after_a_wrong_clock(folder, age, is_renewed):
    paths = [authority.issue(folder, each, utc() - age * DAY) for each in (S1, Identity("dida", "admin", "me"))]
    keys = [path.with_suffix(".key").read_bytes() for path in paths]
    RenewLocalCertificates(folder).run_once(utc().timestamp())
    assert [(authority.look(path).ends - utc()).days == 364 for path in paths] == [is_renewed] * 2
    assert [path.with_suffix(".key").read_bytes() for path in paths] == keys


def test_one_machine_reports_the_certificates_that_are_used_elsewhere(folder):
    authority.issue(folder, Identity("dida", "viewer", "prometheus"), utc(), days=29)
    authority.issue(folder, Identity("dida", "worker", "far"), utc() - 300 * DAY, ["ben"])
    before, duty = authority.issued_in(folder), RenewLocalCertificates(folder)
    duty.run_once(utc().timestamp())
    [problem] = duty.problems()
    assert "the certificate of prometheus expires on" in problem and authority.issued_in(folder) == before
    renew(folder)
    duty.run_once(utc().timestamp())
    assert not duty.problems()


def status_of(folder, name):
    tls.use(Credentials(folder, name))
    try:
        return filled_by(security, NodeStatus)
    finally:
        tls.use(None)


@pytest.mark.parametrize(("days", "count"), [(31, 0), (29, 1)])
def test_a_node_that_was_started_by_hand_warns_of_its_certificate(folder, days, count):
    authority.issue(folder, S1, utc(), days=days)
    (folder / "ca.key").unlink()
    problems = status_of(folder, "s1").get("problems", [])
    assert [text.count("run dida ca renew where ca.key is") for text in problems] == [1] * count


def test_a_node_of_a_cluster_warns_only_of_its_ca(cluster):
    status = status_of(cluster.folder("w").path, "w-w1")
    assert "problems" not in status and status["authority_problem"].endswith("run dida ca renew on a server")


def test_a_token_gets_a_note_in_its_last_days():
    days = {"over": "2030-01-09", "last": "2030-01-10", "soon": "2030-01-17", "later": "2030-01-18", "no": "never"}
    tokens = [Token.with_role("0" * 64, "viewer", name, day) for name, day in days.items()]
    assert [note.split()[2] for note in expiry.token_notes(tokens, date(2030, 1, 10))] == ["last", "soon"]
    many = [Token.with_role("0" * 64, "viewer", f"t{number}", "2030-01-11") for number in range(100)]
    assert len(expiry.token_notes(many, date(2030, 1, 10))) == expiry.MAX_TOKEN_NOTES + 1


@pytest.mark.parametrize(("days", "is_fetched"), [(1, False), (-1, True)])
def test_a_twisted_client_with_a_token_fetches_the_ca_again_at_its_end(folder, monkeypatch, days, is_fetched):
    old = give_an_end(folder, utc() + days * DAY)
    ca_renewal.renew(folder)
    new, cache = (folder / "ca.pem").read_text(), {pin_of(old): FetchedAuthority(old)}
    monkeypatch.setenv("DIDA_TOKEN", pinned_token(pin_of(old), bytes(32)))
    monkeypatch.setattr(tls, "_fetched", cache)
    monkeypatch.setattr("twisted.internet.threads.deferToThreadPool", lambda *arguments: succeed(new))
    reactor = MemoryReactorClock()
    reactor.getThreadPool = lambda: None
    reactor.nameResolver = SimpleNamespace(resolveHostName=lambda *arguments, **options: None)
    directlyProvides(reactor, IReactorPluggableNameResolver)

    tls.endpoint(reactor, "host1", 2000).connect(Factory.forProtocol(Protocol))
    assert cache[pin_of(old)].ends == end_of(new if is_fetched else old)
