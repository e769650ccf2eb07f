"""Each deployment runs with its own `requirements`, installed by uv or pip from wheels that the tests build."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from urllib.request import Request, urlopen

import pytest

import dida
from dida.client.deploying.deployments import bundle_of
from dida.errors import BadRequest
from dida.protocols.wire.app import APP_FILE
from dida.protocols.wire.bundles import unpack
from dida.worker.runner.code.environment_cache import LOCK, MAX_UNUSED_ENVIRONMENTS, READY, remove_unused, try_lock
from dida.worker.runner.process.sandbox import landlock_version
from tests.support.apps import System, is_alive, write
from tests.support.wheels import installer_variables, wheel
from tools.harness.nodes import ROOT, until

TASKS = """
import os, dida, pricing, wcwidth

def versions():
    return [pricing.VERSION, getattr(wcwidth, "VERSION", "the worker's"), os.path.realpath(dida.__file__)]

@dida.operator
def shared(): return versions()

@dida.operator(isolation="process")
def isolated(): return versions()

@dida.flow
async def waits(flow):
    await flow.signal("go")
    return [pricing.VERSION, (await flow.call(shared))[0]]
"""
DIDA = os.path.realpath(dida.__file__)


def shop(folder, version, more="", code=""):
    wheel(folder / "wheels", "pricing", version, ["dida"])
    return write(
        folder,
        {
            "dida.toml": '[app]\nmodules = ["tasks"]\nrequirements = "requirements.txt"\n',
            "src/tasks.py": TASKS + code,
            "requirements.txt": f"--no-index\n--find-links wheels\npricing=={version}\n{more}",
        },
    )


def environments(folder):
    return sorted((folder / "environments").glob(f"*/{READY}"))


@pytest.fixture(scope="module", params=["uv", pytest.param("pip", marks=pytest.mark.release)])
def system(request, tmp_path_factory):
    """Two workers on one machine."""
    with System(tmp_path_factory.mktemp(request.param)) as made:
        made.installer = request.param
        for _ in range(2):
            made.worker(more=installer_variables(made.folder, request.param))
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        yield client


def test_two_live_versions_use_different_versions_of_a_library(system, d, tmp_path):
    before = len(environments(system.folder))
    done = system.cli("deploy", folder=shop(tmp_path / "1", "1.0", "dida"))
    assert (done.returncode, "installing requirements on w2: " in done.stderr) == (0, True), done.stderr
    assert "warning" not in done.stderr
    flow = d.submit("waits")
    until("the flow waits", lambda: flow.status().phase == "waiting")
    wheel(tmp_path / "2" / "wheels", "wcwidth", "99")
    d.deploy(shop(tmp_path / "2", "2.0", "wcwidth==99\nabsent==1 ; sys_platform == 'win32'"))
    assert d.call("shared") == d.call("isolated") == ["2.0", "99", DIDA]
    flow.signal("go")
    assert flow.value() == ["1.0", "1.0"]
    d.rollback()
    assert d.call("shared") == d.call("isolated") == ["1.0", "the worker's", DIDA]
    d.deploy(shop(tmp_path / "1", "1.0", "# the same", "# other code"), progress=lambda *said: pytest.fail(str(said)))
    assert len(built := environments(system.folder)) == before + 2
    assert any(each.read_text().strip() == system.installer for it in built for each in it.parent.rglob("INSTALLER"))


@pytest.mark.release
def test_a_rebuilt_wheel_with_hashes_gets_another_environment(d, tmp_path):
    for code in ("VERSION = 'a'", "VERSION = 'b'"):
        built = wheel(shop(tmp_path, "3") / "wheels", "pricing", "3", ["dida"], code)
        line = f"./wheels/{built.name} \\\n  --hash=sha256:{hashlib.sha256(built.read_bytes()).hexdigest()}"
        d.deploy(write(tmp_path, {"requirements.txt": "--no-index\n-r more.txt", "more.txt": line}))
        assert d.call("shared")[0] == code[-2]


@pytest.mark.release
@pytest.mark.parametrize("file", ["options-first.txt", "options-last.txt"])
def test_several_options_in_one_line(d, tmp_path, file):
    wheel(tmp_path / "wheels", "six", "1.16.0")
    write(shop(tmp_path, "1"), {"src/tasks.py": TASKS.replace("pricing, ", "six as pricing, ")})
    shutil.copy(ROOT / "tests" / "cli" / "inputs" / file, tmp_path / "requirements.txt")
    d.deploy(tmp_path)
    assert d.call("shared")[0] == "1.16.0"


@pytest.mark.release
def test_a_deploy_names_the_installer_even_if_the_environment_exists(system, d, tmp_path):
    assert d.deploy(shop(tmp_path, "1.0")).installers == {"w1": system.installer, "w2": system.installer}
    done = system.cli("deploy", folder=shop(tmp_path, "1.0", code="# other code"))
    assert f"requirements were installed by {system.installer} on w1, w2\n" in done.stderr
    assert f"requirements.txt was installed by {system.installer}" in "".join(it.output for it in system.workers)


def test_workers_with_different_installers_get_a_warning(tmp_path):
    with System(tmp_path) as system, system.connect() as d:
        for installer in ("uv", "pip"):
            (machine := tmp_path / installer).mkdir()
            system.worker(more=installer_variables(machine, installer))
        assert "installed by uv on w1 and by pip on w2" in d.deploy(shop(tmp_path / "project", "1")).warning


BACKEND = """
import glob, shutil

def build_wheel(directory, config_settings=None, metadata_directory=None):
    return shutil.copy(*glob.glob("*.whl"), directory).rpartition("/")[2]
"""


@pytest.mark.release
def test_the_guides_export_of_a_uv_workspace_deploys(system, d, tmp_path):
    """One member needs another, which needs a library that has a hash."""
    links = wheel(tmp_path / "index", "leaf", "1").parent
    project = shop(tmp_path / "project", "7")
    for folder, name, needs in ((".", "shop", "pricing"), ("libs/a", "pricing", "tax"), ("libs/b", "tax", "leaf")):
        wheel(project / folder, name, "7", [needs])
        settings = f'[project]\nname = "{name}"\nversion = "7"\ndependencies = ["{needs}"]\n'
        settings += '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
        settings += f"[tool.uv.sources]\n{needs} = {{ workspace = true }}\n" * (needs != "leaf")
        settings += '[tool.uv.workspace]\nmembers = ["libs/*"]\n' * (folder == ".")
        write(project / folder, {"pyproject.toml": settings, "backend.py": BACKEND})
    (built,) = links.iterdir()
    digest = hashlib.sha256(built.read_bytes()).hexdigest()
    write(links, {"leaf/index.html": f'<a href="../{built.name}#sha256={digest}">{built.name}</a>'})
    (command,) = re.findall(r"(?m)^    (uv export .*)", (ROOT / "docs" / "reference" / "deployments.md").read_text())
    variables = installer_variables(tmp_path, "uv") | {"UV_DEFAULT_INDEX": links.as_uri(), "UV_PYTHON": sys.executable}
    subprocess.run(command, shell=True, cwd=project, env=variables, check=True)
    with (project / "requirements.txt").open("a") as file:
        file.write(f"--no-index --find-links {links}\n")
    d.deploy(project)
    assert d.call("shared")[0] == "7"


@pytest.mark.release
def test_unpinned_packages_are_named(d, tmp_path):
    wheel(tmp_path / "wheels", "loose", "1", ["indirect", "held"])
    for name in ("indirect", "held"):
        wheel(tmp_path / "wheels", name, "2")
    found = d.deploy(write(shop(tmp_path, "4", "loose>=1\n-c pins.txt"), {"pins.txt": "held==2"}))
    assert found.warning == "requirements.txt has unpinned packages, so machines may differ: pin indirect==2, loose==1"


@pytest.mark.release
@pytest.mark.parametrize(
    ("more", "error"),
    [
        ("\nNo_Such==9", r"requirements.txt line 5: INSTALLER failed: .*(?i:no.such)==9"),
        ("-r more.txt", r"more.txt line 2: INSTALLER failed: .*needy.*"),
        ("modern==1", r"line 3 and requirements.txt line 4: INSTALLER failed: .*dida>=99"),
        ("--no-such-option", r"requirements.txt( line 4)?: INSTALLER failed: (Unexpected|.*no such option)"),
        ("-e ./own", r"requirements.txt line 4: INSTALLER failed: .*no compiler"),
        ("msgspec==99", r"requirements.txt: DIDA cannot run with these versions: \w+Error"),
    ],
)
def test_a_requirement_that_cannot_be_met_names_its_line_and_changes_nothing(system, d, tmp_path, more, error):
    current = d.deploy(shop(tmp_path / "good", "1.0")).version
    for name, version, requires in (("needy", "1", ["lost==1"]), ("modern", "1", ["dida>=99"]), ("msgspec", "99", [])):
        wheel(tmp_path / "bad" / "wheels", name, version, requires)
    backend = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
    write(tmp_path / "bad" / "own", {"pyproject.toml": backend, "backend.py": "raise SystemExit('no compiler')"})
    with pytest.raises(BadRequest, match=error.replace("INSTALLER", system.installer)) as failed:
        d.deploy(write(shop(tmp_path / "bad", "5", more), {"more.txt": "\nneedy==1"}))
    assert "\n" not in str(failed.value) and "dida-requirements" not in str(failed.value)
    assert [each.version for each in d.deployments() if each.current] == [current]
    assert d.call("shared")[0] == "1.0"


def test_a_failed_deploy_can_be_repeated_at_once(d, tmp_path):
    project = shop(tmp_path / "project", "6", f"--find-links {tmp_path}\nlate==1")
    with pytest.raises(BadRequest, match="line 5"):
        d.deploy(project)
    wheel(tmp_path, "late", "1")
    d.deploy(project)
    assert d.call("shared")[0] == "6"


@pytest.mark.release
@pytest.mark.parametrize("sandbox", ["landlock", "bwrap"])
def test_a_sandbox_sees_the_environment(tmp_path, sandbox):
    if sandbox == "landlock" and landlock_version() < 4:
        pytest.skip("it takes Linux 6.7")
    if sandbox == "bwrap" and not shutil.which("bwrap"):
        pytest.skip("it takes bubblewrap")
    with System(tmp_path) as system, system.connect() as d:
        system.worker("--operator-sandbox", sandbox, more=installer_variables(tmp_path, "uv"))
        d.deploy(shop(tmp_path / "project", "1"))
        assert d.call("isolated") == ["1", "the worker's", DIDA]


class Gate:
    """A machine whose uv notes its process id, and waits while the gate is shut."""

    def __init__(self, folder):
        self.variables = installer_variables(folder, "uv")
        self._shut, self._calls, uv = folder / "shut", folder / "calls", folder / "with-uv" / "uv"
        real = uv.resolve()
        uv.unlink()
        uv.write_text(
            f'#!/bin/sh\necho $$ >> {self._calls}\nwhile [ -e {self._shut} ]; do sleep 0.05; done\n{real} "$@"'
        )
        uv.chmod(0o700)
        self._calls.touch()
        self.shut, self.open = self._shut.touch, self._shut.unlink

    @property
    def calls(self):
        return [int(each) for each in self._calls.read_text().split()]


@pytest.mark.release
def test_steps_and_flows_wait_for_an_environment_that_is_lost_and_a_kill_leaves_none_half_built(tmp_path):
    gate = Gate(tmp_path)
    with System(tmp_path) as system, system.connect() as d:
        first = system.worker("--operator-timeout", "2", more=gate.variables)
        d.deploy(shop(tmp_path / "project", "1"))
        flow = d.submit("waits")
        until("the flow waits", lambda: flow.status().phase == "waiting")
        gate.shut()
        shutil.rmtree(tmp_path / "environments")
        flow.signal("go")
        until("the flow says why", lambda: "requirements are being installed" in flow.status().waiting_for)
        until("it installs again", lambda: len(gate.calls) == 2)
        first.kill()
        until("the installer has ended", lambda: not is_alive(gate.calls[1]))
        late = [system.worker(more=gate.variables) for _ in range(2)]
        runs = [d.submit("isolated")]
        until("both have steps", lambda: runs.append(d.submit("shared")) or all(it.status()["active"] for it in late))
        until("one of them installs", lambda: len(gate.calls) == 3)
        gate.open()
        assert ({run.value()[0] for run in runs}, flow.value()) == ({"1"}, ["1", "1"])
        assert (len(gate.calls), len(environments(tmp_path))) == (3, 1)


def test_an_installation_has_a_deadline(tmp_path):
    (gate := Gate(tmp_path)).shut()
    with System(tmp_path) as system, system.connect() as d:
        system.worker("--install-timeout", "3", more=gate.variables)
        with pytest.raises(BadRequest, match=r"requirements.txt: installing takes over 3 s .*--install-timeout"):
            d.deploy(shop(tmp_path / "project", "1"))
        until("the installer has ended", lambda: not any(map(is_alive, gate.calls)))
        assert not d.deployments() and not environments(tmp_path)


@pytest.mark.release
def test_the_verb_and_the_route_install_too(tmp_path):
    def files(version):
        found = unpack(bundle_of(shop(tmp_path / version, version)))
        texts = {name: found[name].decode() for name in (APP_FILE, "src/tasks.py")}
        return texts | {"requirements.txt": f"--no-index\n-f {tmp_path / version}/wheels\npricing=={version}"}

    (gate := Gate(tmp_path)).shut()
    with System(tmp_path) as system, system.connect() as d:
        system.worker(more=gate.variables)
        hasty, patient = (f"deploy set {json.dumps({'files': files('1'), 'deadline': each})}" for each in (3, 60))
        assert "still being installed on w1: repeat the request" in system.scheduler.ask(hasty)
        gate.open()
        assert system.scheduler.ask(patient).startswith("ok")
        assert (d.call("shared")[0], len(gate.calls)) == ("1", 1)
        gateway = system._start("dida-http", "g1", "--scheduler", system.url)
        until("the gateway listens", lambda: "starting on" in gateway.output)
        body, headers = json.dumps({"files": files("2")}).encode(), {"Content-Type": "application/json"}
        urlopen(Request(f"http://localhost:{gateway.port}/v1/deployments", body, headers), timeout=60).close()
        assert d.call("shared")[0] == "2"


@pytest.mark.skipif(not shutil.which("bwrap"), reason="it takes bubblewrap")
def test_a_workers_own_application_uses_its_environment(tmp_path):
    write(shop(tmp_path, "1"), {"src/pricing.py": "VERSION = 'own'", "requirements.txt": "not valid"})
    with (tmp_path / "dida.toml").open("a") as config:
        config.write(f'path = ["{tmp_path}/src"]')  # the sandbox has a copy elsewhere
    with System(tmp_path) as system, system.connect() as d:
        system.worker("--operator-sandbox", "bwrap", more=installer_variables(tmp_path, "uv"))
        assert d.call("shared")[0] == d.call("isolated")[0] == "own"
        assert not environments(tmp_path)


def test_unused_environments_are_bounded(tmp_path):
    names = [f"{number:016x}" for number in range(MAX_UNUSED_ENVIRONMENTS + 3)]
    for age, name in enumerate(names):
        os.utime(write(tmp_path / name, {LOCK: "", READY: "", "lib/a": ""}) / READY, (1000 - age, 1000 - age))
    write(tmp_path, {f"{'e' * 16}/{LOCK}": "", f"{'f' * 16}/not-ours": ""})
    in_use = try_lock(tmp_path / names[-1], exclusive=False)
    remove_unused(tmp_path)
    os.close(in_use)
    assert sorted(os.listdir(tmp_path)) == [*names[:MAX_UNUSED_ENVIRONMENTS], names[-1], "f" * 16]
