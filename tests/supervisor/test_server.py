"""`dida server` before its nodes start: its name, its inquiries, and founding on real directories."""

import os
import shutil
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from threading import Event, Timer
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from dida.base.addresses import Address
from dida.cli import server as command
from dida.errors import DidaError, Forbidden, UserError
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.registrar import Registrar
from dida.machine.cluster.standing import Facts, Join, Report, awaited_for_majority, next_step, report_of
from dida.machine.pcs.backups import system_name
from dida.protocols.security import tokens
from dida.protocols.security.server_secret import ServerSecret
from dida.protocols.wire.backups import Setup
from dida.protocols.wire.cluster import ClusterSettings, Ports
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.servers import ServerList
from dida.supervisor import joining
from dida.supervisor.backup.repository import Manifest, Repository
from dida.supervisor.founding import mark
from dida.supervisor.generations import Exchange
from dida.supervisor.roster import CopyRoster
from dida.supervisor.server import names, serving
from dida.supervisor.server.bootstrap import Bootstrap
from dida.supervisor.server.port import Cipher, ServerPort, inquire
from dida.supervisor.server.volume import Volume
from dida.supervisor.settings import SERVERS_FLAG, settings
from tests.support.memory_cluster import SERVERS, MemoryCluster
from tests.support.reporter import RecordingReporter

SECRET = ServerSecret.generate()
EMPTY = Report("b", "1", SERVERS, "empty")
MEMBER = Report("b", "1", SERVERS, "member", "cluster-1", invitation="token")


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def volume_of(name):
    return Volume(Path(name, ".dida").absolute(), Path(name, "data"), SERVERS, name)


def start_first(**answers):
    """Let the first server take two steps. Return its volume, and why it still waits."""
    Path("a").mkdir(exist_ok=True)
    volumes = {name: volume_of(name) for name in SERVERS}
    flags = {SERVERS_FLAG: SERVERS}

    def ask(name):
        answer = answers.get(name) or volumes[name].report("a")
        return answer() if callable(answer) else answer

    bootstrap = Bootstrap(volumes["a"], settings(flags), flags, SECRET, 1, ask, RecordingReporter())
    wait = bootstrap.run_once() and bootstrap.run_once()
    return volumes["a"], wait.reason if wait else ""


def test_the_first_tokens_are_seeded_only_at_the_founding():
    volume, _ = start_first()
    file = volume.membership.path / "tokens"
    tokens.revoke(file, "runner")
    assert start_first(b="no answer", c="no answer")[1] == ""
    assert {each.name for each in tokens.entries(file)} == {"worker", "admin"}


@pytest.mark.parametrize(
    ("answers", "reason"),
    [
        ({"b": "no answer"}, "for b (no answer)"),
        ({"b": replace(EMPTY, listed=("a", "b"))}, "for b (it has another list, DIDA_SERVERS=a,b)"),
        ({"b": replace(EMPTY, volume="used")}, "for b (its volume is not empty)"),
        ({"c": EMPTY}, "for c (b answers at its address)"),
        ({"a": EMPTY}, "for a to resolve to this machine"),
        ({"b": MEMBER, "c": replace(MEMBER, name="c", founding="cluster-2")}, "different clusters"),
    ],
)
def test_a_waiting_server_names_for_whom(answers, reason):
    volume, said = start_first(**answers)
    assert reason in said
    assert volume.membership.read() is None


def test_data_that_has_lost_its_membership_founds_nothing():
    volume, _ = start_first()
    mark(volume.data, volume.membership)
    shutil.rmtree(volume.folder)
    assert "dida recover" in start_first()[1]
    with pytest.raises(UserError, match="records of another system"):
        start_first(b=MEMBER)


@pytest.mark.parametrize("setting", ["blobs", "backup.to"])
@pytest.mark.parametrize("is_readable", [True, False])
def test_the_traces_of_an_earlier_cluster_prevent_a_founding(tmp_path, setting, is_readable):
    place = tmp_path / "store"
    Path("dida.toml").write_text(f'{setting} = "{place}"')
    if is_readable:
        repository = Repository(str(place))
        repository.prepare()
        setup = Setup(cluster=ClusterSettings(SERVERS, Ports(), 1))
        repository.commit(Manifest(name=repository.next_name(), time=0, setup=setup))
        (place / "dida-cluster").write_text("a, b, c")
    else:
        place.touch()
    with pytest.raises(DidaError, match="dida recover"):
        start_first()
    assert volume_of("a").report("b").volume == "empty"


def test_two_foundings_with_one_secret_stay_apart():
    old, _ = start_first()
    generation = Generations(old.membership.path).own()
    assert system_name(old.folder) == old.membership.machine.settings.defaults["storage"]["cluster"]
    shutil.rmtree("a")
    new, _ = start_first()
    assert system_name(new.folder) != generation.system
    reply = Ok((), {"highest": to_builtins(generation), "behind": False})
    peers = SimpleNamespace(ask=lambda *request: reply)
    duty = CopyRoster(new.membership, Address("b", 1), peers, Exchange(new.membership, peers))
    duty.run_once(0)
    [problem] = duty.problems()
    assert "b belongs to another cluster than a" in problem


def test_a_removed_name_gets_no_invitation_even_after_a_recovery(tmp_path):
    def invited():
        return [name for name in "bcd" if volume_of("a").report(name).invitation]

    cluster = MemoryCluster(tmp_path)
    folder = cluster.folder("a")
    assert invited() == ["b", "c", "d"]
    folder.learn(replace(folder.machine.settings.server_list, leaving="c").without_leaver())
    Registrar(folder).remove("c")
    assert invited() == ["b", "d"]
    cluster.recover("a")
    assert invited() == ["b", "d"]


def test_a_removed_name_joins_only_with_an_admins_invitation():
    facts = Facts(name="a", listed=SERVERS)
    survey = {"b": MEMBER, "c": replace(MEMBER, name="c", invitation="")}
    with pytest.raises(Forbidden, match="DIDA_JOIN_TOKEN"):
        next_step(facts, survey, {})
    assert isinstance(next_step(facts, survey, {}, is_invited=True), Join)


def test_a_server_joins_the_newest_generation():
    recovered = replace(MEMBER, name="c", generation=(5, "x"))
    assert next_step(Facts(name="a", listed=SERVERS), {"b": MEMBER, "c": recovered}, {}) == Join((recovered,))


@pytest.mark.parametrize(
    ("servers", "serving", "awaited"), [("a", "s1", ""), ("ab", "s1", "b"), ("abc", "s1", "bc"), ("abc", "s1 s3", "")]
)
def test_a_new_cluster_waits_for_a_majority(servers, serving, awaited):
    assert awaited_for_majority(ServerList(tuple(servers), tuple(servers)), serving.split()) == list(awaited)


def test_a_server_finds_its_entry_by_host_name_or_by_address(monkeypatch):
    addresses = {}
    monkeypatch.setattr(names, "address_of", addresses.get)
    monkeypatch.setattr(names, "is_free", lambda port, address: address == "local")
    monkeypatch.setattr("socket.gethostname", lambda: "dida-1")
    assert names.find_own_name(("dida-0.dida", "dida-1.dida")) == "dida-1.dida"
    assert names.find_own_name(SERVERS) is None
    addresses.update(a="remote", b="local", c="remote")
    assert names.find_own_name(SERVERS) == "b"
    with pytest.raises(UserError, match="set DIDA_HOST"):
        names.find_own_name(("a", "c"))
    monkeypatch.setenv("DIDA_HOST", "C")
    assert names.find_own_name(SERVERS) == "c"
    with pytest.raises(UserError, match="its volume belongs to a"):
        names.find_own_name(SERVERS, joined_as="a")


@pytest.mark.parametrize("text", ["", "a,,b", "a,A", "a:2000", "http://a", ",".join("abcdefghij")])
def test_an_invalid_list_is_refused(monkeypatch, text):
    monkeypatch.setenv("DIDA_SERVERS", text)
    with pytest.raises(UserError, match="DIDA_SERVERS"):
        names.listed_servers()


def test_the_port_answers_probes_from_anybody_and_inquiries_only_with_the_secret(port):
    def status(path):
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.status, response.read()

    address = Address("127.0.0.1", port)
    with closing(ServerPort(address.host, port, Cipher(SECRET), lambda asker: EMPTY, lambda: "waiting for b")):
        assert (status("/healthz"), status("/readyz")) == ((200, b"OK\n"), (503, b"waiting for b\n"))
        assert inquire(address, "a", Cipher(SECRET)) == EMPTY
        assert inquire(address, "a", Cipher(ServerSecret.generate())) == "it has another DIDA_SERVER_SECRET"


def test_an_answer_counts_only_for_its_own_request():
    cipher = Cipher(SECRET)
    answer = cipher.encrypt(b"empty", in_reply_to=cipher.encrypt(b"a"))
    with pytest.raises(ValueError, match="not authentic"):
        cipher.decrypt(answer, in_reply_to=cipher.encrypt(b"a"))


def test_a_volume_with_records_does_not_answer_empty():
    assert report_of(Facts(name="b", listed=SERVERS, has_records=True), "1").volume == "used"


@pytest.mark.parametrize("suffix", ["", "_FILE"])
def test_child_processes_inherit_no_secret(monkeypatch, suffix):
    monkeypatch.setenv("DIDA_SERVERS", "a")
    for name, value in SECRET.variables.items():
        Path(name).write_text(value)
        monkeypatch.setenv(name + suffix, name if suffix else value)
    inherited = []

    def serve(*arguments):
        inherited.extend(line.partition("=")[0] for line in subprocess.getoutput("env").splitlines())

    monkeypatch.setattr("dida.supervisor.server.serving.serve", serve)
    command._serve()
    assert "DIDA_SERVERS" in inherited
    assert not {name + suffix for name in SECRET.variables}.intersection(inherited)


def test_a_volume_of_another_founding_does_not_start_among_a_majority():
    volume, _ = start_first()
    assert "another cluster" in start_first(b=MEMBER, c=replace(MEMBER, name="c"))[1]
    assert start_first(b=MEMBER, c="no answer")[1] == ""
    own = volume.report("b")
    assert start_first(b=replace(own, name="b"), c=replace(own, name="c"))[1] == ""


def test_a_member_waits_for_a_silent_server_only_if_its_answer_matters():
    volume, _ = start_first()
    answered = Event()

    def late_stranger():
        answered.wait(60)
        answered.set()
        return replace(MEMBER, name="c")

    for answer in (replace(volume.report("b"), name="b"), "no answer"):
        assert start_first(b=answer, c=late_stranger)[1] == ""
        assert not answered.is_set()
    Timer(0.2, answered.set).start()
    assert "another cluster" in start_first(b=MEMBER, c=late_stranger)[1]


@pytest.mark.parametrize(
    ("is_owner", "mount_flags", "advice"),
    [
        (False, 0, "belongs to user {owner}, .* chown -R {user} "),
        (False, os.ST_RDONLY, "read-only"),
        (True, 0, "read-only"),
    ],
)
def test_a_server_says_what_its_unwritable_volume_needs(tmp_path, monkeypatch, is_owner, mount_flags, advice):
    owner = tmp_path.stat().st_uid
    system = SimpleNamespace(
        **vars(os)
        | {
            "access": lambda path, mode: not mode & os.W_OK,
            "geteuid": lambda: owner if is_owner else owner + 1,
            "statvfs": lambda path: SimpleNamespace(f_flag=mount_flags),
        }
    )
    monkeypatch.setattr(serving, "os", system)
    monkeypatch.setattr(serving, "refuse_second_system", lambda folder: pytest.fail("the server goes on"))
    with pytest.raises(UserError, match=advice.format(owner=owner, user=owner + 1)):
        serving.serve(tmp_path / ".dida", SERVERS, SECRET, "", RecordingReporter())


@pytest.mark.parametrize(("listed", "is_advised"), [(SERVERS, False), (SERVERS[:2], True), (None, True)])
def test_the_second_server_advises_a_third_unless_one_is_listed(monkeypatch, listed, is_advised):
    cluster = ClusterSettings(listed or SERVERS[:2], Ports(), 1)
    members = {name: SimpleNamespace(name=name, role="server") for name in SERVERS[:2]}
    folder = SimpleNamespace(roster=lambda: SimpleNamespace(active=lambda: members))
    membership = MagicMock()
    membership.introduction_of.return_value = SimpleNamespace(
        servers=cluster.servers, ports=cluster.ports, workers=1, authority="", numbered=cluster.numbered
    )
    membership.join.return_value.settings = cluster
    monkeypatch.setattr(joining, "membership", membership)
    for name in ("_replacing", "_adopt_generation", "answering"):
        monkeypatch.setattr(joining, name, MagicMock())
    for name in ("listening_address", "check_data_of_joiner", "check_ports"):
        monkeypatch.setattr(joining.founding, name, MagicMock())
    flags = {"host": "b"} | ({SERVERS_FLAG: listed} if listed else {})
    reporter = RecordingReporter()
    joining._enrol(folder, Address("a", 1), "token", "server", flags, reporter, must_be_reached=False)
    assert ("add a third" in str(reporter.warnings)) == is_advised
