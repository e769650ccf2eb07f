"""Nodes with certificates and tokens: who gets in, who may do what, and what a stranger learns."""

from __future__ import annotations

import resource
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from threading import Thread

import pytest
import pytest_twisted

from dida.base.permissions import Permission
from dida.client.sync import connect
from dida.errors import DidaError
from dida.process.clock import utc
from dida.protocols.access.authentication import MAX_STRANGERS_PER_ADDRESS, MAX_UNAUTHENTICATED_BYTES
from dida.protocols.connections import tls
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.replication.peers import PROTOCOL
from dida.protocols.security import tokens
from dida.protocols.security.authority import create, issue
from dida.protocols.security.credentials import Credentials
from dida.protocols.security.identity import Identity
from dida.protocols.wire.messages import Write
from tests.support.fakes import the_reactor
from tools.harness.netcat import object_of
from tools.harness.nodes import TWISTD, NodeProcess, environment, free_port, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="these have certificates of their own")
PEOPLE = ("admin", "runner", "viewer")


class Protected:
    """Two storage nodes with TLS, and clients that show whatever a test wants."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.tls, self.tokens = folder / "tls", folder / "tokens"
        create(self.tls, "dida", utc())
        for kind, id in [("storage", "s1"), ("storage", "s2"), ("storage", "s3"), ("worker", "w1")]:
            self.issue(kind, id)
        for kind in PEOPLE:
            self.issue(kind, kind)
        self.token = tokens.new(self.tokens, Permission.RUNNER, "program")
        ports = {"s1": free_port(), "s2": free_port()}
        named = [f"--storage={id[1]}={id}@localhost:{port}" for id, port in ports.items()]
        self.nodes = {id: self.start(id, port, *named) for id, port in ports.items()}
        self.port = ports["s1"]
        until("both serve", lambda: self.ask("status", "viewer").count('"s2"') and self.ready())

    def ready(self) -> bool:
        return object_of(self.ask("status", "viewer"))["ready"] is True

    def issue(self, kind: str, id: str, days: int = 30) -> None:
        issue(self.tls, Identity("dida", kind, id), utc(), days=days)

    def start(self, id: str, port: int, *options: str) -> NodeProcess:
        words = [f"--id={id}", f"--replica={id[1]}", f"--url=localhost:{port}", *options]
        given = [f"--tls={self.tls}", f"--tokens={self.tokens}", "--debug"]
        return NodeProcess("dida-storage", *words, *given, folder=self.folder, port=port)

    def connect(
        self, who: str | None = None, folder: Path | None = None, port: int | None = None, **given: object
    ) -> Line:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.tls / "ca.pem")
        if who is not None:
            folder = folder or self.tls
            context.load_cert_chain(folder / f"{who}.pem", folder / f"{who}.key")
        for name, value in given.items():
            setattr(context, name, value)
        plain = socket.create_connection(("localhost", port or self.port), 10)
        return Line(context.wrap_socket(plain, server_hostname="localhost"))

    def ask(self, line: str, who: str | None = None) -> str:
        """Return the reply to one line, or how the connection ended."""
        try:
            connection = self.connect(who)
            with connection.socket:
                return connection.ask(line)
        except OSError as problem:
            return f"{type(problem).__name__}: {problem}"

    def end(self) -> None:
        for node in self.nodes.values():
            node.kill()


class Line:
    """A connection, line by line."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected

    def line(self) -> str:
        line = b""
        while not line.endswith(b"\n") and (byte := self.socket.recv(1)):
            line += byte
        return line.decode().strip()

    def ask(self, line: str) -> str:
        self.socket.sendall(line.encode() + b"\r\n")
        return self.line()


@pytest.fixture(scope="module")
def protected(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Protected]:
    found = Protected(tmp_path_factory.mktemp("protected"))
    yield found
    found.end()


@pytest.mark.parametrize(
    ("line", "needed"),
    [
        ("ping", None),
        ("read k", "viewer"),
        ("write k v", "runner"),
        ("forget s", "runner"),
        ("slow 0", "admin"),
        ("monitor", "admin"),
        ("cut", "admin"),
        ("crash-at nowhere", "admin"),
    ],
)
def test_who_may_do_what(protected: Protected, line: str, needed: str | None) -> None:
    """A certificate allows its own permission and all below."""
    allowed = (None, *reversed(PEOPLE)) if needed is None else tuple(PEOPLE[: PEOPLE.index(needed) + 1])
    for who in (None, *PEOPLE):
        reply = protected.ask(line, who)
        assert reply.startswith("error forbidden") == (who not in allowed), (who, reply)
        assert who in allowed or f"needs the permission {needed}" in reply


def test_nobody_speaks_for_a_named_node(protected: Protected) -> None:
    """Not as an incarnation that no view has, either, and a worker leaves for itself alone."""
    connection = protected.connect("s3")
    with connection.socket:
        connection.ask(f'peer http://localhost:1 x {{"protocol":{PROTOCOL}}}')
        flush = '{"cluster":"dida","sender":"2:new","view":"","number":9,"members":[]}'
        assert connection.ask(f"flush {flush}") == 'error forbidden "the certificate of s3 cannot act for s2"'


@pytest.mark.parametrize("who", [None, *PEOPLE, "w1"])
def test_only_storage_nodes_replicate(protected: Protected, who: str | None) -> None:
    for line in ('gossip {"cluster":"dida","sender":"1:x","view":""}', "peer http://localhost:1 x"):
        assert protected.ask(line, who).startswith("error forbidden"), who


def test_a_member_speaks_for_itself_alone(protected: Protected) -> None:
    """The certificate of s3 does not make messages of s2."""
    asking = protected.connect("viewer", port=protected.nodes["s2"].port)
    with asking.socket:
        sender = object_of(asking.ask("status"))["component"]
    connection = protected.connect("s3")
    with connection.socket:
        assert connection.ask(
            f'peer http://localhost:{protected.nodes["s2"].port} x {{"protocol":{PROTOCOL}}}'
        ).startswith("ok")
        reply = connection.ask(f'heartbeat {{"cluster":"dida","sender":"{sender}","view":"1@x"}}')
    assert reply == 'error forbidden "the certificate of s3 cannot act for s2"'


def test_a_token_is_as_good_as_a_certificate(protected: Protected) -> None:
    connection = protected.connect()
    with connection.socket:
        assert connection.ask("read k").startswith("error forbidden")
        assert connection.ask("auth guessed") == (
            'error forbidden "unknown token: it may have been revoked, or have expired"'
        )
        assert connection.ask(f"auth {protected.token}") == "ok"
        assert connection.ask("write token 1").startswith("ok")
        assert connection.ask("crash") == 'error forbidden "crash needs the permission admin"'
    assert protected.token not in protected.nodes["s1"].output
    assert "refused crash from 127.0.0.1: forbidden for the token program" in protected.nodes["s1"].output
    assert "refused auth from 127.0.0.1: forbidden for a client without a valid" in protected.nodes["s1"].output


@pytest_twisted.ensureDeferred
async def test_a_client_on_twisted_with_a_token(protected: Protected, monkeypatch: pytest.MonkeyPatch) -> None:
    """The folder has the authority's certificate alone."""
    tls.use(Credentials(protected.tls, None))
    try:
        for token, expected in ((protected.token, "ok"), ("guessed", "unknown token")):
            monkeypatch.setenv("DIDA_TOKEN", token)
            client = ReconnectingClient(the_reactor(), "localhost", protected.port)
            try:
                reply = str(await client.ask(Write("by-token", "x"), 10.0))
            except DidaError as problem:
                reply = str(problem)
            client.stop()
            assert expected in reply.lower()
    finally:
        tls.use(None)


def test_a_revoked_token_is_refused_on_open_connections(protected: Protected) -> None:
    connection = protected.connect()
    with connection.socket:
        assert connection.ask(f"auth {tokens.new(protected.tokens, Permission.VIEWER, 'guest')}") == "ok"
        assert connection.ask("status").startswith("ok")
        tokens.revoke(protected.tokens, "guest")
        until("it is refused", lambda: connection.ask("status").startswith("error forbidden"))


def test_revoking_a_token_ends_its_monitor(protected: Protected) -> None:
    connection = protected.connect()
    with connection.socket:
        assert connection.ask(f"auth {tokens.new(protected.tokens, Permission.ADMIN, 'watcher')}") == "ok"
        assert connection.ask("monitor records") == "ok"
        tokens.revoke(protected.tokens, "watcher")
        assert connection.line().startswith("error forbidden")
        protected.ask("read k", "viewer")
        assert connection.ask("ping") == "ok"


def test_a_node_that_crashes_at_a_failpoint_sends_its_last_events_over_tls(tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        doomed = Protected(tmp_path)
        cleanup.callback(doomed.end)
        monitor, console = doomed.connect("admin"), doomed.connect("admin")
        cleanup.enter_context(monitor.socket)
        cleanup.enter_context(console.socket)
        assert monitor.ask("monitor commit") == "ok"
        assert console.ask("crash-at heartbeat.send") == "ok"
        assert monitor.line().endswith("s1  crashes at heartbeat.send")
        assert monitor.line() == ""


@pytest.mark.parametrize("step", ["prepare.send 2", "prepare.send 1"])
def test_the_replies_before_a_failpoint_leave_the_node_over_tls(tmp_path: Path, step: str) -> None:
    with ExitStack() as cleanup:
        doomed = Protected(tmp_path)
        cleanup.callback(doomed.end)
        home = doomed.nodes["s2"]  # of the key 13
        client, console = doomed.connect("admin", port=home.port), doomed.connect("admin", port=home.port)
        cleanup.enter_context(client.socket)
        cleanup.enter_context(console.socket)
        assert client.ask("write 13 old").startswith("ok")
        assert console.ask(f"#1 crash-at {step}\r\nping") == "ok"

        assert client.ask("ping\r\nupdateif 13 old new") == "ok"
        assert client.line().startswith("ok 2.2") == (step == "prepare.send 2")
        assert console.line() == "#1 ok"


def test_strangers_are_refused_in_the_handshake(protected: Protected, tmp_path: Path) -> None:
    """A foreign authority, an expired certificate, an older TLS."""
    create(tmp_path, "dida", utc())
    issue(tmp_path, Identity("dida", "admin", "eve"), utc())
    issue(protected.tls, Identity("dida", "admin", "late"), utc() - timedelta(days=9), days=3)
    tries: tuple[Callable[[], Line], ...] = (
        lambda: protected.connect("eve", tmp_path),
        lambda: protected.connect("late"),
        lambda: protected.connect("admin", maximum_version=ssl.TLSVersion.TLSv1_2),
    )
    for attempt in tries:
        with pytest.raises(ssl.SSLError):  # noqa: PT012 - with TLS 1.3 the refusal comes with the first reply
            connection = attempt()
            with connection.socket:
                connection.ask("ping")
    assert protected.ready()
    node = protected.nodes["s1"]
    until("the log says why", lambda: "handshake has failed: unsupported protocol" in node.output)
    assert node.output.count("handshake has failed: certificate verify failed") == 1


def test_a_refusal_is_logged_once(protected: Protected) -> None:
    for _ in range(3):
        assert protected.ask("delete k", "viewer").startswith("error forbidden")
    line = "refused delete from 127.0.0.1: forbidden for dida://dida/viewer/viewer"
    assert protected.nodes["s1"].output.count(line) == 1


def test_clear_text_is_refused(protected: Protected) -> None:
    with socket.create_connection(("localhost", protected.port), 10) as plain:
        assert Line(plain).ask("status") == 'error tls-required "use dida shell or openssl s_client"'
        assert plain.recv(1) == b""


def test_strangers_send_little_and_stay_briefly(protected: Protected) -> None:
    connection = protected.connect()
    with connection.socket:
        connection.socket.sendall(b"#" * (MAX_UNAUTHENTICATED_BYTES + 1))
        assert "authentication timed out" in connection.line()
    silent = protected.connect()
    with silent.socket, socket.create_connection(("localhost", protected.port), 10) as half_open:
        assert "authentication timed out" in silent.line()
        with suppress(ConnectionResetError):
            assert half_open.recv(1) == b""


def test_no_clear_text_leaves_a_connection(protected: Protected) -> None:
    """Neither in a request nor in a reply, by whatever path of the code."""
    seen = bytearray()
    with socket.create_server(("localhost", 0)) as between:

        def relay() -> None:
            client, _ = between.accept()
            with client, socket.create_connection(("localhost", protected.port), 10) as node:
                pumps = [Thread(target=_pump, args=(*pair, seen)) for pair in ((client, node), (node, client))]
                for pump in pumps:
                    pump.start()
                for pump in pumps:
                    pump.join()

        relaying = Thread(target=relay)
        relaying.start()
        connection = protected.connect("runner", port=between.getsockname()[1])
        with connection.socket:
            assert connection.ask("write clear-key clear-value").startswith("ok")
            assert "clear-value" in connection.ask("read clear-key")
            assert "clear-value" in connection.ask('#1 read clear-key {"latest": true}')
        relaying.join(60)
    assert len(seen) > 1000
    assert b"clear" not in seen


def _pump(source: socket.socket, target: socket.socket, seen: bytearray) -> None:
    while data := source.recv(2**16):
        seen += data
        target.sendall(data)
    target.shutdown(socket.SHUT_WR)


def test_the_first_reply_does_not_wait_for_a_delayed_confirmation(protected: Protected) -> None:
    """A client without TCP_NODELAY sends its first line when the end of its handshake is confirmed: at once, though the
    kernel takes 40 ms at the least."""

    def undelayed():
        connection = protected.connect("viewer")
        with connection.socket:
            begun = time.perf_counter()
            assert connection.ask("ping").startswith("ok")
            return time.perf_counter() - begun < 0.03

    until("a reply beats the delayed ACK", undelayed)  # a busy machine delays some, the kernel's timer all


def test_a_renewed_certificate_needs_no_restart(protected: Protected) -> None:
    def ends() -> str:
        return str(object_of(protected.ask("status", "viewer"))["certificate_ends"])

    before = ends()
    protected.issue("storage", "s1", days=90)
    assert ends() > before
    connection = protected.connect("viewer")
    with connection.socket:
        shown: dict[str, str] = connection.socket.getpeercert()  # type: ignore[attr-defined]
    assert ssl.cert_time_to_seconds(shown["notAfter"]) > (utc() + timedelta(days=80)).timestamp()


def test_nobody_can_keep_others_out(protected: Protected) -> None:
    """Of too many that show nothing the first must go, not those that come later."""
    with ExitStack() as idle:
        for _ in range(MAX_STRANGERS_PER_ADDRESS + 50):
            idle.enter_context(socket.create_connection(("localhost", protected.port), 10))
        assert protected.ask("ping", "viewer") == "ok"


def test_a_client_wants_its_own_cluster(protected: Protected, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same authority has also issued a certificate for a node of another one: that gets no token."""
    port = free_port()
    issue(protected.tls, Identity("other", "pcs", "stranger"), utc())
    words = ["--id=stranger", f"--url=localhost:{port}", f"--tls={protected.tls}"]
    node = NodeProcess("dida-pcs", *words, folder=tmp_path, port=port)
    try:
        until("it listens", lambda: f"starting on {port}" in node.output)
        with pytest.raises(DidaError, match="not a node of this cluster"):
            connect(f"localhost:{port}", tls=str(protected.tls), token="secret")
    finally:
        node.end()


@pytest.mark.parametrize("command", ["dida-storage --replica=1", "dida-worker", "dida-scheduler", "dida-pcs"])
def test_no_port_is_open_to_the_network_without_tls(tmp_path: Path, command: str) -> None:
    """Status 78, and one line with three ways on; one of them is --insecure-network."""
    words = [*command.split(), "--id=n1", f"--url=localhost:{free_port()}", "--listen=0.0.0.0"]
    if command == "dida-worker":
        words.append("--scheduler=localhost:1")
    done = subprocess.run([*TWISTD, "-n", *words], cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (78, "")
    assert done.stderr.count("\n") == 1
    assert all(way in done.stderr for way in ("dida ca init", "127.0.0.1", "--insecure-network"))


def test_open_to_the_network_on_purpose(tmp_path: Path) -> None:
    port = free_port()
    words = ["--id=p", f"--url=localhost:{port}", "--listen=0.0.0.0", "--insecure-network"]
    node = NodeProcess("dida-pcs", *words, folder=tmp_path, port=port)
    try:
        assert node.wait_ready().status()["insecure_network"] is True
        assert "--insecure-network: anyone who can connect" in node.output
    finally:
        node.end()


@pytest.mark.usefixtures("fresh_interpreters")
def test_a_node_has_descriptors_and_finds_the_host_of_its_metrics(tmp_path: Path) -> None:
    port, limits = free_port(), resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, limits[1]))
    try:
        words = ["--id=p", f"--url=localhost:{port}", "--metrics=localhost:0"]
        node = NodeProcess("dida-pcs", *words, folder=tmp_path, port=port)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    try:
        assert node.wait_ready().status()["metrics"].startswith("127.0.0.1:")
        assert resource.prlimit(node.pid, resource.RLIMIT_NOFILE)[0] > 1000
    finally:
        node.end()
