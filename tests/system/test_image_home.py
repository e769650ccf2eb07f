"""Python in the image finds the packages in `~/.local`, although `PYTHONUSERBASE` is elsewhere."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness.nodes import ROOT

LIBRARY = Path(os.__file__).parent
PACKAGES = f"lib/{LIBRARY.name}/site-packages"


@pytest.fixture
def python(tmp_path):
    """Run a script on an empty installation, in which the Dockerfile's commands for `tools/image` have run."""
    (library := tmp_path / "usr" / sys.platlibdir / LIBRARY.name).mkdir(parents=True)
    for each in LIBRARY.iterdir():
        if not each.name.endswith("-packages"):
            (library / each.name).symlink_to(each)
    (program := tmp_path / "python").symlink_to(os.path.realpath(sys.executable))
    variables = {"PATH": f"{tmp_path}:{os.defpath}", "HOME": f"{tmp_path}/home"}
    variables |= {"PYTHONHOME": f"{tmp_path}/usr", "PYTHONUSERBASE": f"{tmp_path}/opt"}

    def run(script, **more):
        words = [program, "-W", "error", "-c", f"import site, sys; {script}"]
        return subprocess.check_output(words, env=variables | more, stderr=subprocess.STDOUT, text=True).strip()

    own = Path(run("print(site.getsitepackages()[0])"))
    assert own.is_relative_to(tmp_path)
    for each in (own, tmp_path / "opt" / PACKAGES, tmp_path / "home/.local" / PACKAGES):
        each.mkdir(parents=True)
    (own / "project.pth").write_text(str(tmp_path))
    for command in re.findall(r"cp /src/tools/image.*", (ROOT / "Dockerfile").read_text()):
        subprocess.run(["sh", "-c", command.replace("/src", str(ROOT))], env=variables, check=True)
    return run


def test_the_home_comes_last(python, tmp_path):
    assert python("print(sys.path[-1])") == f"{tmp_path}/home/.local/{PACKAGES}"


@pytest.mark.parametrize("base", ["opt", "home/.local"])
def test_its_pth_files_run_once(python, tmp_path, base):
    (tmp_path / "home/.local" / PACKAGES / "editable.pth").write_text("import sys; print('read')")
    assert python("pass", PYTHONUSERBASE=f"{tmp_path}/{base}") == "read"


@pytest.mark.parametrize("variables", [{"PYTHONNOUSERSITE": "1"}, {"HOME": "/nonexistent"}])
def test_a_disabled_or_missing_directory_is_left_out(python, tmp_path, variables):
    assert python("print(sys.path[-1])", **variables) == str(tmp_path)


def test_a_worker_names_it_and_shares_it_with_deployments(python, tmp_path):
    path, home = os.pathsep.join([str(ROOT), *sys.path]), f"{tmp_path}/home/.local/{PACKAGES}"
    script = "from dida.worker.server.start_warnings import start_warnings; print(start_warnings(None))"
    assert home in python(script, PYTHONPATH=path)
    assert python(script, PYTHONPATH=path, PYTHONUSERBASE=f"{tmp_path}/home/.local") == "[]"

    script = "from dida.worker.runner.code.environments import Environment; "
    script += "print(Environment('.', {'r.txt': b''}, 'r.txt', 1)._job)"
    assert home in python(script, PYTHONPATH=path)
