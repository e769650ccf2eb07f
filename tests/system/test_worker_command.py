"""`dida worker` against a cluster that `dida up` has formed."""

import json
import subprocess
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

import dida
from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

HOST = "127.0.0.1"
APP = '[app]\nmodules = "tasks"\n[worker]\ndrain = 0\n'
TASKS = """
import os, time
import dida

@dida.operator(on="image")
def double(text: str) -> str:
    print("doubling")
    return text * 2

@dida.operator(on="image")
def send(text: str) -> str:
    with dida.connect() as client:
        return client.call(double, text)

@dida.operator(on="image")
def wait_for(path: str) -> str:
    while not os.path.exists(path):
        time.sleep(0.02)
    return "finished"
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = Machine(tmp_path_factory.mktemp("server"), HOST)
    ports = [free_port() for _ in range(6)]
    settings = f'ports = {ports[0]}\nworker-nodes = 1\nblobs = "{server.root}/blobs"\n[cluster]\nservers = ["{HOST}"]\n'
    (server.folder / "dida.toml").write_text(settings)
    try:
        server(f"up --detach --host {HOST}")
        token = max(server("token new worker pods").split(), key=len)
        server.variables = {"DIDA_URL": f"{HOST}:{ports[0] + 1}", "DIDA_TOKEN": token, "DIDA_HOST": HOST}
        yield server
    finally:
        server.power_off()


class Container(Machine):
    def start(self, variables, tasks=TASKS):
        (self.folder / "dida.toml").write_text(APP)
        (self.folder / "tasks.py").write_text(tasks)
        self.port = free_port()
        flags = ["--label=image", "--log-format=json", f"--probe-port={self.port}", f"--port={free_port()}"]
        with (self.root / "out").open("w") as out:
            variables = {**variables, "TMPDIR": str(self.home)}
            return self.popen([*DIDA, "worker", *flags], variables, stdout=out, stderr=subprocess.PIPE)

    def probe(self, path):
        with suppress(OSError), closing(HTTPConnection(HOST, self.port, timeout=30)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.status

    def events(self, run):
        lines = map(json.loads, (self.root / "out").read_text().splitlines())
        return [line["event"] for line in lines if line.get("run") == run.id]


@pytest.fixture
def container(tmp_path):
    container = Container(tmp_path)
    yield container
    container.power_off()


def test_a_worker_serves_logs_and_finishes_its_tasks_after_sigterm(server, container):
    with dida.connect(server.variables["DIDA_URL"], token=server.variables["DIDA_TOKEN"]) as client:
        early = client.options(durable=True).submit("double", "before any worker has it")
    with_newline = {"DIDA_TOKEN": server.variables["DIDA_TOKEN"] + "\n"}  # as `echo TOKEN | base64` leaves it
    process = container.start(server.variables | with_newline | {"PYTHON_THREAD_INHERIT_CONTEXT": "1"})
    until("it is ready", lambda: container.probe("/readyz") == 200, 60)
    with dida.connect(server.variables["DIDA_URL"], token=server.variables["DIDA_TOKEN"]) as client:
        large = client.submit("double", "x" * 2_000_000)
        assert len(large.value(60)) == 4_000_000
        assert container.events(large) == ["started", "output", "succeeded"]
        until("the early run has succeeded", lambda: "succeeded" in container.events(early))
        assert client.call("send", "ab") == "abab"
        slow = client.submit("wait_for", str(container.root / "go"))
        until("the task has started", lambda: container.events(slow))
        process.terminate()
        until("it is no longer ready", lambda: container.probe("/readyz") == 503)
        process.terminate()
        assert container.probe("/healthz") == 200
        (container.root / "go").touch()
        until("it has ended", lambda: process.terminate() or process.poll() is not None, 60)
        assert slow.value(60) == "finished"
    assert (process.communicate()[1], process.returncode) == ("", 0)
    assert [path.name for path in container.files() if path.is_file()] == ["go", "out", "dida.toml", "tasks.py"]
    assert (container.root / "out").read_text().count("PYTHON_THREAD_INHERIT_CONTEXT=1 is overridden") == 1


@pytest.mark.parametrize("has_server", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_broken_image_exits_without_registering(server, container, has_server):
    variables = server.variables | ({} if has_server else {"DIDA_URL": f"{HOST}:{free_port()}"})
    process = container.start(variables, "import missing_library")
    (line,) = process.communicate(timeout=60)[1].splitlines()
    assert line.startswith("dida: cannot import the application: tasks.py line 1: ModuleNotFoundError")
    assert process.returncode == 2
    assert "registered" not in (container.root / "out").read_text()


@pytest.mark.long
def test_a_worker_outlasts_an_outage_and_a_recovery(server, container):
    process = container.start(server.variables)
    until("it is ready", lambda: container.probe("/readyz") == 200, 60)
    with_keys = {"DIDA_BACKUP_PASSPHRASE": "a long enough passphrase"}
    server(f"backup create {server.root}/backups", with_keys)
    for commands in ([], [f"recover {server.root}/backups --host {HOST}"]):
        server("down")
        assert container.probe("/healthz") == 200
        for command in (*commands, "up --detach"):
            server(command, with_keys)
        starts = 1 + len(commands)
        until("it is ready again", lambda: (container.root / "out").read_text().count("ready:") == starts, 60)  # noqa: B023
        until("it is listed", lambda: "double" in server.run("operators")[1], 60)
        assert "abab" in server("run ab double --durable")
    process.terminate()
    assert (process.communicate(timeout=60)[1], process.returncode) == ("", 0)


@pytest.mark.long
def test_a_worker_exits_when_its_token_is_revoked(server, container):
    token = max(server("token new worker old").split(), key=len)
    process = container.start(server.variables | {"DIDA_TOKEN": token})
    until("it is ready", lambda: container.probe("/readyz") == 200, 60)
    server("token revoke old")
    (line,) = process.communicate(timeout=60)[1].splitlines()
    assert "revoked" in line
    assert process.returncode == 5
