"""An application may start other processes and rearrange its own, as it would in any Python program."""

import os
import pty
import signal
import sys

import pytest

from dida.errors import BadRequest
from dida.worker.server.bundles import MAX_IDLE_VERSIONS
from tests.support.apps import System, is_alive, runners, write
from tools.harness import nodes
from tools.harness.nodes import until

pytestmark = pytest.mark.system

CONFIG = '[app]\nmodules = ["shop.tasks"]\n'
TASKS = """
import asyncio, os, subprocess, sys, time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
import dida

POOL = ProcessPoolExecutor(1)

@dida.operator
def children() -> list[int]:
    return [POOL.submit(os.getpid).result(), subprocess.Popen(["sleep", "200"]).pid]

@dida.operator
def daemon() -> int:
    return subprocess.Popen(["sleep", "200"], start_new_session=True).pid

@dida.operator(timeout=1)
def stuck(file: str) -> None:
    Path(file).write_text(str((program := subprocess.Popen(["sleep", "200"])).pid))
    program.wait()

def forked(how):
    if not (pid := os.fork()):
        return {"exit": lambda: sys.exit(4), "raise": lambda: 1 / 0, "return": int}[how]()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

@dida.operator(timeout=10)
def forks(how: str) -> int:
    return forked(how)

@dida.operator(timeout=10)
async def forks_async(how: str) -> int:
    return forked(how)

@dida.operator
def script() -> str:
    return subprocess.check_output([sys.executable, "-m", "shop.script"], text=True)

@dida.operator(timeout=5)
def prompt() -> str:
    return subprocess.run("read password < /dev/tty", shell=True, capture_output=True, text=True).stderr

@dida.operator
def prints() -> None:
    print("hé")
"""


def shop(folder, version=0, top=""):
    files = {"src/shop/__init__.py": "", "src/shop/script.py": f"print('v{version}')", "src/shop/tasks.py": top + TASKS}
    return write(folder, files | {"dida.toml": CONFIG})


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with System(shop(tmp_path_factory.mktemp("shop"))) as made:
        made.worker("--app", "dida.toml")
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        yield client
        shop(system.folder)
        if any(each.current for each in client.deployments()):
            client.clear_deployment()


def assert_ended(pids):
    try:
        until("the processes have ended", lambda: not any(map(is_alive, pids)))
    finally:
        for pid in filter(is_alive, pids):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.release
def test_a_reload_ends_the_processes_of_the_old_code_unless_they_have_their_own_session(system, d):
    pids, daemon = d.call("children"), d.call("daemon")
    try:
        shop(system.folder, 1)
        d.call("prints")
        assert_ended(pids)
        assert is_alive(daemon)
    finally:
        os.kill(daemon, signal.SIGKILL)


def test_a_killed_worker_leaves_no_process_of_its_application(tmp_path):
    with System(shop(tmp_path)) as system, system.connect() as d:
        worker = system.worker("--app", "dida.toml")
        pids = d.call("children")
        worker.kill()
        assert_ended(pids)


@pytest.mark.release
def test_a_deployed_folder_keeps_its_background_programs_but_not_its_pools(d, tmp_path):
    d.deploy(write(tmp_path, {"tasks.py": TASKS + "# idle"}))
    pool, program = d.call("children")
    try:
        for version in range(MAX_IDLE_VERSIONS + 1):
            d.deploy(write(tmp_path, {"tasks.py": f"{TASKS}# {version}"}))
        assert_ended([pool])
        assert is_alive(program)
    finally:
        os.kill(program, signal.SIGKILL)


def test_the_program_of_a_stuck_step_ends_with_its_runner(d, tmp_path):
    d.deploy(write(tmp_path / "1", {"tasks.py": TASKS}))
    assert d.submit("stuck", str(tmp_path / "pid")).outcome().state == "failed"
    assert_ended([int((tmp_path / "pid").read_text())])


def test_the_check_of_a_deployment_leaves_no_process(d, tmp_path):
    top = f"import subprocess\nopen('{tmp_path}/pid', 'w').write(str(subprocess.Popen(['sleep', '200']).pid))\n1 / 0\n"
    with pytest.raises(BadRequest, match="ZeroDivisionError"):
        d.deploy(shop(tmp_path / "project", 1, top))
    assert_ended([int((tmp_path / "pid").read_text())])


@pytest.mark.parametrize("name", ["forks", "forks_async"])
def test_a_forked_child_ends_when_it_leaves_the_operator(d, name):
    assert [d.call(name, how) for how in ("exit", "raise", "return")] == [4, 1, 0]


@pytest.mark.release
def test_a_python_program_that_a_step_starts_imports_the_same_version(d, tmp_path):
    assert d.call("script") == "v0\n"
    d.deploy(shop(tmp_path, 7))
    assert d.call("script") == "v7\n"


@pytest.mark.release
def test_a_prompt_on_the_workers_terminal_does_not_stop_the_runner(tmp_path, monkeypatch, fresh_interpreters):
    master, terminal = pty.openpty()
    take = f"import os; os.open('{os.ttyname(terminal)}', os.O_RDWR); "  # a session's leader gets it by opening it
    with System(shop(tmp_path)) as system, system.connect() as d, open(master), open(terminal):
        monkeypatch.setattr(nodes, "TWISTD", (sys.executable, "-c", take + nodes.TWISTD[2]))
        before = runners(worker := system.worker("--app", "dida.toml"))
        assert "/dev/tty" in d.call("prompt")
        assert runners(worker) == before


@pytest.mark.release
@pytest.mark.parametrize(
    "top",
    [
        "import argparse; argparse.ArgumentParser().parse_args()",
        "import io, sys; sys.stdout = io.TextIOWrapper(sys.stdout.buffer, 'utf-8')",
        "import codecs, sys; sys.stdout = codecs.getwriter('utf-8')(sys.stdout.detach())",
        "import sys; assert (sys.stdout.name, sys.stderr.mode, sys.stdout.line_buffering) == ('<stdout>', 'w', True)",
    ],
)
def test_an_import_may_use_the_arguments_and_streams_of_its_process(system, d, top):
    shop(system.folder, 0, top)
    outcome = d.submit("prints").outcome()
    assert (outcome.state, outcome.steps[0].get("printed")) == ("done", "hé\n")


def test_a_version_that_only_a_runner_cannot_import_is_not_deployed(d, tmp_path):
    with pytest.raises(BadRequest, match=r"src/shop/tasks.py line 2: ReactorAlreadyInstalledError"):
        d.deploy(shop(tmp_path, 1, "from twisted.internet import asyncioreactor\nasyncioreactor.install()"))
    assert d.call("script") == "v0\n"


def test_the_log_names_the_file_that_has_caused_a_reload(system, d):
    d.call("prints")
    write(system.folder, {"src/shop/generated.py": ""})
    d.call("prints")
    until("it is logged", lambda: "src/shop/generated.py has changed" in system.workers[0].output)
