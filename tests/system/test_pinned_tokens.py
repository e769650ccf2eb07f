"""Tokens that name their authority, and the exchange of worker tokens, against one real server."""

import asyncio
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
import pytest_twisted
from click.testing import CliRunner

import dida
from dida.base.addresses import Address, is_transient
from dida.celery.client import connected, destination_of
from dida.cli.tokens import token as command
from dida.client import connect_system
from dida.client.admin import worker_certificate
from dida.client.admin.worker_certificate import WorkerCertificate
from dida.client.connections.sockets import Connection
from dida.client.sending.shared import close_all
from dida.errors import DidaError, Forbidden
from dida.machine.cluster.folder import MachineFolder
from dida.protocols.security.client import Access
from dida.protocols.security.pinning import pin_in, pinned_token
from dida.protocols.security.server_secret import ServerSecret
from dida.protocols.wire.cluster import ShowRoster
from dida.protocols.wire.messages import Status, expect_ok
from tests.support.fakes import the_reactor
from tools.harness.machines import Machine
from tools.harness.nodes import NodeProcess, free_port, until

HOST = "127.0.69.1"
STRANGER = ServerSecret.generate().tokens["worker"]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("pinned"), HOST)
    port = free_port()
    settings = f'ports = {port}\nworker-nodes = 1\nblobs = "{machine.folder}/blobs"\n[cluster]\nservers = ["{HOST}"]\n'
    (machine.folder / "dida.toml").write_text(settings)
    try:
        machine(f"up --host {HOST} --detach")
        urls = {kind: f"{HOST}:{port + at}" for at, kind in enumerate(("storage", "scheduler", "gateway", "pcs"))}
        tokens = {role: machine(f"token new {role} {role}") for role in ("admin", "runner", "worker")}
        yield SimpleNamespace(machine=machine, **urls, **tokens)
    finally:
        machine.power_off()


def manage(server, words, token=None):
    variables = {"DIDA_URL": f"{HOST}:{free_port()},{server.pcs}", "DIDA_TOKEN": token or server.admin}
    return CliRunner().invoke(command, words.split(), env=variables, catch_exceptions=False).output.strip()


def refused_tokens(server):
    return (STRANGER, "another authority.*was not sent"), (
        pinned_token(pin_in(server.admin), bytes(32)),
        "unknown token",
    )


@pytest.mark.parametrize("entry", ["pcs", "gateway"])
def test_clients_need_only_a_token(server, entry, tmp_path, monkeypatch):
    (tmp_path / "token").write_text(f"{server.runner}\n")
    monkeypatch.setenv("DIDA_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("DIDA_URL", f"{HOST}:{free_port()}, {getattr(server, entry)}")

    async def read(token=None):
        async with await dida.aio.connect(token=token) as d:
            return (await d.storage.read(entry)).value

    with dida.connect() as d:
        d.storage.write(entry, "1")
        with d.blobs.put(b"large").open() as stream:
            assert stream.read() == b"large"
    assert asyncio.run(read()) == "1"
    with connected(destination_of("dida://", None, "broker_url"), "read") as d:
        assert d.storage.read(entry).value == "1"
    close_all()
    for token, reason in refused_tokens(server):
        with pytest.raises(Forbidden, match=reason):
            dida.connect(token=token)
        with pytest.raises(Forbidden, match=reason):
            asyncio.run(read(token))


@pytest.mark.parametrize("entry", ["pcs", "gateway"])
@pytest_twisted.ensureDeferred
async def test_a_twisted_client_needs_only_a_token(server, entry, monkeypatch):
    monkeypatch.setenv("DIDA_URL", getattr(server, entry))
    monkeypatch.setenv("DIDA_TOKEN", server.runner)
    d = await connect_system(the_reactor())
    await d.storage.write("twisted", entry)
    assert (await d.storage.read("twisted")).value == entry
    await d.close()
    for token, reason in refused_tokens(server):
        monkeypatch.setenv("DIDA_TOKEN", token)
        with pytest.raises(Forbidden, match=reason):
            await connect_system(the_reactor())


def test_a_refused_worker_is_told_why(server, tmp_path):
    for token, reason in (*refused_tokens(server), (server.runner, "role runner"), (server.admin, "role admin")):
        with pytest.raises(Forbidden, match=reason):
            WorkerCertificate(tmp_path, [server.pcs], token).obtain()
    with pytest.raises(Forbidden, match="name of a server"):
        WorkerCertificate(tmp_path, [server.pcs], server.worker, HOST).obtain()
    with pytest.raises(Forbidden, match="needs the permission admin"):
        manage(server, "new admin mine", server.worker)
    assert not list(tmp_path.iterdir())


def test_revoking_a_worker_token_cuts_connections_to_servers_and_other_workers(server, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(worker_certificate, "INTERVAL", 0.05)
    old_token = manage(server, "new worker old")
    assert "worker  never      old" in manage(server, "list")
    membership = MachineFolder(server.machine.folder / ".dida/cluster")
    roster = membership.roster()
    old_folder, new_folder = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("new")
    old = WorkerCertificate(old_folder, [server.scheduler], old_token)
    new = WorkerCertificate(new_folder, [server.pcs], server.worker)
    refusals = []
    with ExitStack() as stack:
        for each in (old, new):
            each.obtain()
            each.start(refusals.append, lambda: None)
            stack.callback(each.stop)
        assert is_transient(old.id) and old.id != new.id and membership.roster() == roster
        worker = Address(new.host, free_port())
        words = f"--id={new.id} --url={worker} --tls={new_folder} --tokens={new_folder}/tokens".split()
        node = NodeProcess(
            "dida-worker", *words, f"--scheduler={server.scheduler}", folder=new_folder, port=worker.port
        )
        stack.callback(node.end)
        d = stack.enter_context(dida.connect(server.pcs, token=server.admin))
        until("it is ready", lambda: any((it["id"], it["state"]) == (new.id, "ready") for it in d.status()), 60)

        certificate = Access.given(old_folder / f"{old.id}.pem")
        addresses = [*map(Address.parse, (server.pcs, server.storage, server.scheduler)), worker]
        connections = [
            stack.enter_context(closing(Connection(address, access)))
            for access in (certificate, Access.pinned(old_token))
            for address in addresses
        ]
        for each in connections:
            expect_ok(each.ask(Status(), 10))
        assert connections[0].ask(ShowRoster(), 10).code == "forbidden"
        manage(server, "revoke old")
        until("all are cut", lambda: refusals and all(each.is_closed for each in connections), 30)
        assert ["revoked" in str(each) for each in refusals] == [True]
        for address in addresses:
            with closing(Connection(address, certificate)) as again, pytest.raises(DidaError):
                expect_ok(again.ask(Status(), 10))
