"""`import-timeout` in `[app]` is the time that every command and every worker gives the application's import."""

import json

import pytest

from dida import RunFailed
from dida.errors import BadRequest
from dida.scheduler.ledger.declared.deployments import UPLOAD_TIMEOUT
from tests.support.apps import System, write
from tests.system.support.up import SMALL, dida, running
from tools.harness.nodes import free_port

TASKS = """
import time, dida
time.sleep({seconds})

@dida.operator
def version(text: str = "") -> int: return {version}

@dida.operator(isolation="process", timeout=3)
def isolated() -> int: return {version}

@dida.operator(isolation="process", timeout=0.5)
def hangs(): time.sleep(999)

@dida.flow
async def both(flow, text: str = "") -> int: return await flow.call(version)
"""
TOO_SLOW = "tasks.py line 3: importing takes over 2 s: raise import-timeout in [app]"


def project(folder, timeout, seconds, version=1):
    config = f'[app]\nmodules = ["tasks"]\nimport-timeout = {json.dumps(timeout)}\n'
    return write(folder, {"dida.toml": config, "tasks.py": TASKS.format(seconds=seconds, version=version)})


@pytest.mark.parametrize("command", ["check", "up"])
def test_a_command_gives_up_and_names_the_setting(tmp_path, command):
    words = [*SMALL, "--ports", str(free_port())] * (command == "up")
    status, text = dida(project(tmp_path, 2, 999), command, *words)
    dida(tmp_path, "down")
    assert (status != 0, TOO_SLOW in text) == (True, True), text


@pytest.mark.release
def test_up_shows_progress_and_reloads_and_restarts_follow_a_changed_setting(tmp_path):
    with running(project(tmp_path, "2m", 4)) as printed:
        assert "waiting  for w1 to import the application (" in printed
        project(tmp_path, 2, 999)
        assert TOO_SLOW in dida(tmp_path, "run", "x", "version")[1]
        status, text = dida(tmp_path, "restart", "workers")
        assert (status, TOO_SLOW in text, "no further node was restarted" in text) == (3, True, True), text


def test_up_warns_of_any_other_import_error_and_goes_on(tmp_path):
    with running(project(tmp_path, 60, "None")) as text:
        assert "warning: w1 cannot import the application: tasks.py line 3: TypeError" in text.splitlines()[-1]


@pytest.mark.release
def test_a_deployment_brings_its_own_time(tmp_path):
    """Without the setting, this worker would allow six seconds. An isolated step's timeout begins after it."""
    with System(tmp_path) as system, system.connect() as d:
        system.worker("--operator-timeout", "1")
        with pytest.raises(BadRequest, match=TOO_SLOW.replace("[", r"\[")):
            d.deploy(project(tmp_path / "project", 2, 999))
        done = system.cli("deploy", folder=project(tmp_path / "project", 120, 6.5))
        assert (done.returncode, "waiting  for the workers" in done.stderr) == (0, True), done.stderr
        isolated, hangs = d.submit("isolated"), d.submit("hangs")
        assert isolated.value() == 1
        with pytest.raises(RunFailed, match=r"did not return within 0\.5 s"):
            hangs.value()


@pytest.mark.release
def test_a_request_with_too_little_time_does_not_blame_the_setting(tmp_path):
    files = {
        ".dida-app.json": '{"modules": ["tasks"], "import-timeout": 300}',
        "tasks.py": "import time\ntime.sleep(999)",
    }
    with System(tmp_path) as system:
        system.worker()
        reply = system.scheduler.ask(f"deploy set {json.dumps({'files': files, 'deadline': 8})}")
    assert "before import-timeout is up: give it a longer deadline" in reply


@pytest.mark.release
def test_without_the_setting_a_check_that_makes_progress_outlasts_its_request(tmp_path):
    slow = "for _ in range(50):\n    sum(range(500_000))\n    time.sleep(0.1)\n"
    files = {".dida-app.json": '{"modules": ["tasks"]}', "tasks.py": TASKS.format(seconds=0, version=1) + slow}
    request = f"deploy set {json.dumps({'files': files, 'deadline': 5})}"
    with System(tmp_path) as system:
        system.worker()
        replies = [system.scheduler.ask(request)]
        while '"importing"' in replies[-1] and len(replies) < 20:
            replies.append(system.scheduler.ask(request))
    assert ("still being imported" in replies[0], replies[-1].split()[0]) == (True, "ok"), replies


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_an_import_that_takes_longer_than_any_default(tmp_path):
    with running(project(tmp_path, 300, 100), "--data", "data"):
        assert dida(tmp_path, "check")[0] == 0
        project(tmp_path, 300, 100, version=2)
        assert dida(tmp_path, "run", "x", "both") == (0, "2\n")
        assert dida(tmp_path, "deploy")[0] == 0
        assert dida(tmp_path, "restart", "workers")[0] == 0
        assert dida(tmp_path, "run", "x", "version") == (0, "2\n")


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_a_bundle_is_kept_for_as_long_as_it_is_checked(tmp_path):
    """Its two imports take longer than an unused upload is kept."""
    with System(tmp_path) as system, system.connect() as d:
        system.worker()
        d.deploy(project(tmp_path / "project", 600, UPLOAD_TIMEOUT / 2 + 15))
        assert d.call("version") == 1
