"""Users' code and blobs get the umask with which DIDA was started, and DIDA's own files are private."""

import os
import stat

import pytest

from tests.support.apps import System, write
from tools.harness.daemons import Daemon, end
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.release, pytest.mark.skipif(SECURED, reason="a cluster has certificates of its own")]

OPERATORS = """
import pathlib

import dida

@dida.operator
def shared(path: str) -> str:
    pathlib.Path(path).touch()
    return "x" * 4_000_000

@dida.operator(isolation="process")
def isolated(path: str) -> None:
    pathlib.Path(path).touch()
"""


@pytest.fixture(autouse=True)
def umask(fresh_interpreters):
    before = os.umask(0o007)
    yield
    os.umask(before)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_a_detached_system_with_tls(tmp_path, request):
    machine = Machine(tmp_path / "machine", "127.0.47.1")
    request.addfinalizer(machine.power_off)
    settings = f"ports = {free_port()}\nworker-nodes = 1\nblobs = '{tmp_path}/blobs'\n"
    settings += f"[app]\nmodules = ['jobs']\n[cluster]\nservers = ['{machine.name}']\n"
    write(machine.folder, {"dida.toml": settings, "jobs.py": OPERATORS})
    machine(f"up --host {machine.name} --detach")
    machine("deploy")
    for operator in ("shared", "isolated"):
        machine(f"run --durable {tmp_path / operator} {operator}")
        assert mode(tmp_path / operator) == 0o660
    machine("down")

    blobs = list((tmp_path / "blobs").iterdir())
    assert any(each.suffix == ".lease" for each in blobs)
    assert {mode(each) for each in blobs} == {0o660}
    own = machine.folder / ".dida"
    paths = [own / "up.log", own / "logs", own / "cluster", *own.glob("logs/**/*")]
    paths += [*machine.folder.glob("data/*/"), *machine.folder.glob("data/*/*")]
    assert any("history" in each.name for each in paths)
    assert [each for each in paths if mode(each) & 0o077] == []


@pytest.mark.parametrize(("options", "expected"), [((), 0o660), (("--umask=027",), 0o640)])
def test_a_daemon_keeps_its_umask_unless_it_is_given_one(tmp_path, request, options, expected):
    daemon = Daemon(write(tmp_path, {"dida.toml": "[app]\nmodules = ['jobs']", "jobs.py": OPERATORS}))
    request.addfinalizer(lambda: end(daemon))
    with System(tmp_path) as system, system.connect() as d:
        words = ["--id=w1", f"--url=localhost:{free_port()}", f"--scheduler={system.url}", "--app=dida.toml"]
        assert daemon.run(*options, "dida-worker", *words, "--wait=60").stderr == ""
        until("it has registered", lambda: "w1" in system.scheduler.status()["alive"])
        d.call("isolated", str(tmp_path / "made"))
    assert [mode(tmp_path / name) for name in ("made", "w1.log", "w1.pid")] == [expected, 0o600, 0o600]
