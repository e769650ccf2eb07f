"""A cluster whose machines are loopback addresses: founding, joining, roles, removal, and every way to be refused."""

import socket
import ssl
import sys
import time
import urllib.error
import urllib.request
from contextlib import closing
from types import SimpleNamespace

import pytest

from dida.base.addresses import Address
from dida.client.connections.sockets import Connection
from dida.errors import DidaError
from dida.machine.cluster.folder import MachineFolder
from dida.protocols.security.client import Access
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system
OPERATORS = """
import dida

@dida.operator
def double(number: int) -> int:
    return 2 * number

@dida.flow
async def waits(flow: dida.Flow, number: int) -> int:
    await flow.signal("go")
    return await flow.call(double, number)
"""


def machines(folder, count):
    return [Machine(folder / str(number), f"127.0.46.{number}") for number in range(1, count + 1)]


def configure(machine, servers, port):
    names = [each.name for each in servers]
    (machine.folder / "dida.toml").write_text(f"ports = {port}\nworker-nodes = 1\n[cluster]\nservers = {names}\n")


def say(machine, certificate, address, line):
    access = Access.given(machine.folder / f".dida/cluster/{certificate}.pem")
    with closing(Connection(Address.parse(address), access)) as connection:
        return " ".join(connection.say(line, 10))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Two of three servers, and a worker machine."""
    all = first, second, third, worker = machines(tmp_path_factory.mktemp("cluster"), 4)
    try:
        configure(first, [first, second, third], port := free_port())
        first(f"up --host {first.name} --detach")
        first("put early 1")
        assert first.becomes("degraded").count("has not joined") == 2
        second.join(first, "server")
        worker.join(second, "worker")
        yield SimpleNamespace(first=first, second=second, third=third, worker=worker, port=port)
    finally:
        for each in all:
            each.power_off()


@pytest.fixture
def other(tmp_path):
    machine = Machine(tmp_path, "127.0.46.9")
    yield machine
    machine.power_off()


@pytest.mark.essential
def test_a_joiner_gets_the_settings_and_the_records(cluster):
    nodes = cluster.worker.nodes()
    assert nodes["s2"]["records"] == 1 and nodes["s2"]["membership"] == "majority"
    assert [id for id in nodes if id.startswith(f"{cluster.worker.name}-w")] == [f"{cluster.worker.name}-w1"]
    assert cluster.worker.verdict() == f"degraded: the server {cluster.third.name} has not joined"
    assert not (cluster.worker.folder / ".dida/cluster/ca.key").exists()


@pytest.mark.release
def test_a_failed_join_says_why_and_changes_nothing(cluster, other, tmp_path):
    first, roster = cluster.first, cluster.first.folder / ".dida/cluster/roster.json"
    before, server = roster.read_bytes(), f"{first.name}:{cluster.port + 3}"
    brief = first("invite --role worker --expires 1s -o value")
    token, viewer = (first(f"invite --role {role} -o value") for role in ("worker", "viewer"))
    forged = ".".join([*first("invite --role server -o value").split(".")[:2], token.split(".")[2]])
    time.sleep(1.5)
    for words, said in (
        (f"{server} nonsense", "the token is invalid"),
        (f"{server} {forged} --host {cluster.third.name}", "not from this cluster, or was changed"),
        (f"{server} {brief} --host {other.name}", "has expired"),
        (f"{server} {viewer} --host {other.name} --detach", "is for the role viewer"),
        (f"{server} {token} --host {cluster.third.name}", "the token is for a worker"),
        (f"{server} {token} --role server", "the token is for the role worker"),
        (f"{server} {token} --host {cluster.worker.name}", "in use"),
        (f"{server} {token} --host nowhere.invalid", "does not resolve"),
        (f"nowhere.invalid:{cluster.port + 3} {token}", "does not resolve"),
        (f"{other.name}:{cluster.port + 3} {token}", "cannot connect"),
        (f"{first.name}:{cluster.port} {token}", "not the port of a cluster's server"),
        (server, "the token is missing"),
    ):
        assert said in (text := other.refused(f"join {words}")) and token not in text
    assert roster.read_bytes() == before
    assert not any(token.encode() in path.read_bytes() for path in first.folder.glob(".dida/**/*.log"))


def test_no_second_cluster_is_founded(cluster, other):
    configure(other, [cluster.third, cluster.second], cluster.port)
    assert "is running already" in other.refused(f"up --host {cluster.third.name} --detach")
    configure(other, [cluster.third, other], cluster.port)
    assert "has not joined yet" in other.refused(f"up --host {other.name} --detach")
    assert "is not for clusters" in other.refused(f"up --host {cluster.third.name} --memory")


def test_a_worker_machine_has_no_authority(cluster):
    worker, first, port = cluster.worker, cluster.first, cluster.port
    assert "only a server can invite" in worker.refused("invite --role server")
    assert "needs the permission admin" in worker.refused(f"remove {first.name}")
    for certificate in (f"{worker.name}-pcs", f"{worker.name}-w1"):
        commit = 'ledger-commit {"writes": {"k": "v"}}'
        for offset, line in ((0, commit), (0, "crash"), (3, "stop"), (1, "queue set q"), (4, "crash")):
            assert say(worker, certificate, f"{first.name}:{port + offset}", line).startswith("error forbidden"), line


@pytest.mark.parametrize("role", ["viewer", "runner", "admin"])
def test_clients_have_their_roles(cluster, other, role):
    token = cluster.second(f"invite --role {role} -o value")
    other(f"join {cluster.first.name}:{cluster.port + 3}", {"DIDA_JOIN_TOKEN": token})
    allowed = [other.run(line)[0] == 0 for line in ("get early", "put early 2", "queue set q --concurrency 1")]
    assert allowed == [True, role != "viewer", role == "admin"]
    other(f"get early --url {cluster.second.name}:{cluster.port + 1}")
    with other.popen([sys.executable, "-c", "import dida; assert dida.connect().state.get('early', int)"]) as process:
        assert process.wait() == 0
    other("leave")
    assert not list((other.home / ".config/dida").iterdir())


def test_tokens_hold_on_every_server(cluster):
    context = ssl.create_default_context(cafile=cluster.first.folder / ".dida/cluster/ca.pem")
    headers = {"Authorization": f"Bearer {cluster.first('token new viewer dashboard')}"}

    def status(machine):
        request = urllib.request.Request(f"https://{machine.name}:{cluster.port + 2}/v1/health", headers=headers)
        try:
            return urllib.request.urlopen(request, context=context, timeout=10).status
        except urllib.error.HTTPError as problem:
            problem.close()
            return problem.code

    until("the other server knows it", lambda: status(cluster.second) == 200)
    cluster.second("token revoke dashboard")
    until("it is revoked everywhere", lambda: status(cluster.first) == 401)


@pytest.mark.release
def test_a_removed_machine_is_refused_and_can_join_again(cluster, other):
    line = f"{cluster.first('invite --role worker')} --host {other.name} --detach"
    other(line)
    access = Access.given(other.folder / f".dida/cluster/{other.name}-w1.pem")
    connections = [
        Connection(Address(it.name, cluster.port + n), access) for it, n in ((cluster.second, 0), (cluster.worker, 4))
    ]
    assert all(next(each.say("ping", 5)).startswith("ok") for each in connections)
    cluster.first(f"remove {other.name}")

    def is_cut(connection):
        try:
            return next(connection.say("status", 5)).startswith("error forbidden")
        except (OSError, DidaError):
            return True

    until("open connections are cut", lambda: all(map(is_cut, connections)))
    for connection in connections:
        connection.close()
    other.await_silence(60)
    assert "has been removed" in other.refused("up --detach")
    assert "used by a machine that has been removed" in other.refused(line)
    assert cluster.first.verdict() == f"degraded: the server {cluster.third.name} has not joined"
    other.join(cluster.first, "worker")
    assert "has left" in other("leave")
    other.await_silence()
    assert not (other.folder / ".dida/cluster").exists()
    assert "has left its cluster" in other.refused("up --detach")
    cluster.first.becomes(f"degraded: the server {cluster.third.name} has not joined")
    assert other.name not in cluster.first("workers")


@pytest.mark.release
def test_a_project_becomes_a_cluster_and_keeps_everything(cluster, tmp_path):
    all = first, second = [Machine(tmp_path / name, f"127.0.46.{name}") for name in ("11", "12")]
    try:
        (first.folder / "operators").mkdir()
        (first.folder / "operators/ops.py").write_text(OPERATORS)
        first(f"up --detach --data data --worker-nodes 1 --ports {free_port()}")
        first("deploy operators")
        first("put k v")
        run = first("run 21 waits --detach")
        first.power_off()
        configure(first, all, port := free_port())
        assert "did not stop cleanly" in first.refused(f"up --host {first.name} --detach")
        config = (first.folder / "dida.toml").replace(first.folder / "aside")
        first(f"up --detach --data data --worker-nodes 1 --ports {free_port()}")
        first("down")
        config.replace(first.folder / "dida.toml")
        assert "1 records are kept" in first(f"up --host {first.name} --detach")
        impostor = cluster.first("invite --role server -o value")
        assert "the token was not sent" in second.refused(
            f"join {first.name}:{port + 3} {impostor} --host {second.name}"
        )
        with socket.create_server((second.name, port)):
            assert f"port {port}, for s2, is in use" in second.refused(
                f"{first('invite --role server')} --host {second.name}"
            )
        second.join(first, "server")
        second.becomes("healthy")
        first("restart")
        for each in all:
            each("down")
        for each in all:
            each("up --detach")
        second.becomes("healthy")
        with second.connect() as d:
            d.find(run).signal("go")
            assert (d.find(run).result(timeout=30).output, second("get k")) == ("42", "v")
    finally:
        for each in all:
            each.power_off()


def test_a_server_that_leaves_loses_its_key_and_no_client_takes_its_name(tmp_path):
    first, second = machines(tmp_path, 2)
    configure(first, [first, second], free_port())
    try:
        first(f"up --host {first.name} --detach")
        assert "is a server" in second.refused(f"{first('invite --role viewer')} --host {second.name}")
        second.join(first, "server")
        assert "has left" in second("leave")
        roster = MachineFolder(first.folder / ".dida/cluster").roster()
        assert [each.name for each in roster.active().values()] == [first.name]
        first("put alone 1")
        assert "majority" in first.refused("leave")
    finally:
        for each in (first, second):
            each.power_off()
