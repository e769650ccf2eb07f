"""Systems with TLS outlive their certificates and their CA, while clients keep sending tasks on new connections."""

import subprocess
import threading
import time
from contextlib import contextmanager
from datetime import timedelta

import pytest

from dida.base.addresses import Address
from dida.client.connections.sockets import Connection
from dida.machine.pcs.backups import system_name
from dida.process.clock import utc
from dida.protocols.security import authority, tokens
from dida.protocols.security.client import Access
from dida.protocols.security.files import write
from tests.support.mortal_ca import give_an_end
from tests.support.releases import PREVIOUS_COMMIT, install_package
from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system
APP = '[app]\nmodules = "tasks"\n[worker]\ndrain = 0\n'
TASKS = "import dida\n\n@dida.task\ndef double(number: int) -> int:\n    return 2 * number\n"


@pytest.fixture
def machine(tmp_path):
    """Return a function that makes a machine with the application."""
    made = []

    def make(number, settings="", tables=""):
        made.append(Machine(tmp_path / str(number), f"127.0.69.{number}"))
        (made[-1].folder / "dida.toml").write_text(settings + APP + tables)
        (made[-1].folder / "tasks.py").write_text(TASKS)
        return made[-1]

    yield make
    for each in made:
        each.power_off()


def send_by(connect):
    def send():
        with connect() as client:
            assert client.call("double", 21) == 42

    return send


@contextmanager
def load(*senders):
    """Repeat each function in a thread. None may fail, and each must succeed again after the block."""
    stopped, failures, counts = threading.Event(), [], [0] * len(senders)

    def repeat(index):
        while not stopped.wait(0.05):
            try:
                senders[index]()
            except Exception as error:  # noqa: BLE001 - the test fails with it
                failures.append(f"sender {index} at {utc():%X}: {error!r}")
            counts[index] += 1

    threads = [threading.Thread(target=repeat, args=(index,)) for index in range(len(senders))]
    for thread in threads:
        thread.start()
    try:
        yield
        before = list(counts)
        until("all have sent again", lambda: all(now > then + 2 for now, then in zip(counts, before, strict=True)), 60)
    finally:
        stopped.set()
        for thread in threads:
            thread.join()
    assert failures == []


def pinger(address, token):
    """Return a function that opens a new connection with only a token, like a client that never restarts."""
    access = Access.pinned(token)
    return lambda: Connection(Address.parse(address), access).close()


def wait_past(moment):
    time.sleep(max(0.0, (moment - utc()).total_seconds() + 1))


def ca_end(folder):
    return authority.load(folder / "ca.pem").not_valid_after_utc


def test_one_machine_outlives_its_certificates_and_its_ca(machine):
    one = machine(1, 'tls = true\ndata = "data"\nstorage-nodes = 1\nworker-nodes = 1\n')
    tls, token_file = one.folder / ".dida/tls", one.folder / "tokens"
    token_file.touch()
    one("up --detach", {"DIDA_TOKENS": str(token_file)})
    token = one("token new viewer ci --days 3", {"DIDA_TLS": str(tls)})

    ends = utc() + timedelta(seconds=12)
    give_an_end(tls, ends)
    for each in authority.issued_in(tls):
        if each.identity:
            key = authority.load_key(each.file.with_suffix(".key")).public_key()
            write(each.file, authority.certify(tls, each.identity, key, utc(), ends - utc(), each.hosts))
    with one.connect() as client:
        nodes = client.status()
    assert {node["certificate_ends"] for node in nodes if "auth" in node} == {ends.date().isoformat()}

    with load(send_by(one.connect), *(pinger(node["url"], token) for node in nodes if node["role"] == "scheduler")):
        assert one.verdict().count(f"CA's certificate expires on {ends:%Y-%m-%d}: run dida ca renew --folder") == 1
        assert "replace every copy of ca.pem" in one("ca renew ca")
        wait_past(ends)
    one.becomes("healthy")
    last_day = tokens.entries(token_file)[0].until
    assert one("status").count(f"the token ci is valid only through {last_day}") == 1


@pytest.mark.release
def test_a_stopped_machine_whose_ca_has_expired_names_the_command(machine):
    one = machine(1, 'tls = true\ndata = "data"\nstorage-nodes = 1\nworker-nodes = 1\n')
    authority.create(tls := one.folder / ".dida/tls", "dida", utc())
    give_an_end(tls, utc() - timedelta(days=1))
    status, text = one.run("up --detach")
    assert status != 0 and "the CA's certificate has expired: run dida ca renew" in text
    one("ca renew")
    one("up --detach")
    one.becomes("healthy")


def found(machine, servers):
    """Start the first server of a cluster whose certificates last 20 seconds, and return it and its first port."""
    port, names = free_port(), [f"127.0.69.{number}" for number in range(1, servers + 1)]
    cluster = f'[cluster]\nservers = {names}\ncertificate-lifetime = "20s"\n'
    first = machine(1, f"ports = {port}\nworker-nodes = 1\n", cluster)
    first(f"up --host {first.name} --detach")
    return first, port


def membership(machine):
    return machine.folder / ".dida/cluster"


@pytest.mark.release
def test_a_cluster_outlives_its_certificates_and_its_ca(machine):
    first, port = found(machine, 3)
    second, third, worker, absent, laptop, container, late = (machine(number) for number in range(2, 9))
    for each, role in ((second, "server"), (third, "server"), (worker, "worker"), (absent, "worker")):
        each.join(first, role)
    absent("down")
    (laptop.folder / "dida.toml").unlink()
    laptop.join(first, "runner")
    token, url = first("token new worker pods"), f"{first.name}:{port + 1}"
    variables = {"DIDA_URL": url, "DIDA_TOKEN": token, "DIDA_HOST": container.name, "TMPDIR": str(container.home)}
    process = container.popen([*DIDA, "worker", f"--port={free_port()}"], variables, stdout=subprocess.DEVNULL)
    until("the worker has its files", lambda: list(container.home.glob("**/ca.pem")), 60)
    first.becomes("healthy")

    running = [membership(each) for each in (first, second, third, worker)]
    ends = utc() + timedelta(seconds=30)
    original = give_an_end(running[0], ends, *running[1:], membership(absent), laptop.home / ".config/dida/cluster")
    name, invitation = system_name(first.folder / ".dida"), first("invite --role worker")
    with load(*(send_by(each.connect) for each in (first, third, worker, laptop)), pinger(url, token)):
        verdict = first.becomes("degraded", "the CA's certificate expires", "run dida ca renew on a server")
        assert verdict.count("expires") == 1
        assert "only a server can renew the CA" in worker.run("ca renew")[1]
        assert "for Prometheus" in second("ca renew")
        until("all have the renewal", lambda: all(ca_end(each).year == 9999 for each in running), 20)
        wait_past(ends)

        Connection(Address.parse(url), Access.by(original, "")).close()  # as dida recover does with an old backup
        assert ca_end(membership(absent)) < utc()
        absent("up --detach")
        late(f"{invitation} --host {late.name} --detach")
    first.becomes("healthy")
    assert process.poll() is None
    assert [ca_end(path.parent).year for path in container.home.glob("**/ca.pem")] == [9999]
    ready = {Address.parse(node["url"]).host for node in first.nodes().values() if node["state"] == "ready"}
    assert {container.name, absent.name, late.name} <= ready
    assert {system_name(each.folder / ".dida") for each in (first, second, late)} == {name}
    process.kill()
    process.wait()


@pytest.mark.release
def test_machines_of_the_previous_release_work_on_after_a_renewal(machine, tmp_path_factory):
    old = {"PYTHONPATH": str(install_package(PREVIOUS_COMMIT, tmp_path_factory.mktemp("release")))}
    first, _ = found(machine, 3)
    second, third = machine(2), machine(3)
    give_an_end(membership(first), utc() + timedelta(days=10))
    second.join(first, "server", env=old)
    invitation = first("invite --role server")
    first("ca renew")
    third(f"{invitation} --host {third.name} --detach", old)
    with load(*(send_by(each.connect) for each in (first, second, third))):
        wait_past(utc() + timedelta(seconds=20))
    assert ca_end(membership(first)).year == 9999

    third("down", old)
    third("up --detach")
    until("the upgraded server has the renewal", lambda: ca_end(membership(third)).year == 9999, 20)


@pytest.mark.release
def test_a_backup_recovers_after_the_end_of_its_ca(machine, tmp_path):
    first, port = found(machine, 1)
    passphrase = {"DIDA_BACKUP_PASSPHRASE": "a long and well-kept passphrase"}
    token = first("token new runner web")
    first("put kept 1")
    give_an_end(membership(first), ends := utc() + timedelta(seconds=12))
    first(f"backup create {tmp_path}/backups", passphrase)
    first("ca renew")
    wait_past(ends)

    spare, recover = machine(2), f"recover {tmp_path}/backups --host {first.name}"
    (spare.folder / "dida.toml").unlink()
    status, text = spare.run(recover, passphrase)
    assert status != 0 and "still" in text, text
    first("down")
    spare(recover, passphrase)
    spare("up --detach")
    assert "1" in spare("get kept", {"DIDA_URL": f"{first.name}:{port + 1}", "DIDA_TOKEN": token})
