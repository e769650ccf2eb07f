"""DIDA as it is installed: built from its source distribution, in a fresh environment."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.installed import install, run
from tools.harness.nodes import ROOT, TWISTD

pytestmark = [pytest.mark.release, pytest.mark.system]

COMMANDS = ["dida-pcs", "dida-scheduler", "dida-storage", "dida-worker", "puppetmaster"]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("installed"))


def files(folder: Path) -> set[Path]:
    """The files below a folder; what Python compiled does not count."""
    return {path.relative_to(folder) for path in folder.rglob("*") if path.is_file() and path.suffix != ".pyc"}


def twistd(installed: Path, *words: str) -> str:
    return run(installed / "bin" / "python", *TWISTD[1:], *words, cwd=installed)


def test_twistd_lists_the_five_commands(installed: Path) -> None:
    """`twistd --help` of an installed DIDA names its five commands, beside Twisted's own."""
    lines = twistd(installed, "--help").splitlines()
    listed = [line.split()[0] for line in lines if line.startswith("    ") and line.strip()]
    assert [command for command in listed if command in COMMANDS] == COMMANDS
    assert "web" in listed


@pytest.mark.parametrize("command", COMMANDS)
def test_an_installed_command_loads(installed: Path, command: str) -> None:
    """Each command's service module and all that it imports are there when installed."""
    assert "--help" in twistd(installed, command, "--help")


def test_the_installed_code_is_what_runs(installed: Path) -> None:
    """The environment under test has its own DIDA, typed, and Twisted's packages are whole."""
    code = "import dida, pathlib, twisted.plugins; print(pathlib.Path(dida.__file__).parent, *twisted.plugins.__path__)"
    own, *plugins = run(installed / "bin" / "python", "-c", code, cwd=installed).split()
    assert Path(own).is_relative_to(installed)
    assert (Path(own) / "py.typed").exists()
    assert any((Path(folder) / "dida_plugins.py").is_relative_to(installed) for folder in plugins)
    assert any((Path(folder) / "twisted_core.py").exists() for folder in plugins)


def test_the_changelog_begins_with_this_version(installed: Path) -> None:
    """An installed command and the changelog name the same version."""
    newest = re.search(r"^## ([\d.]+) \(", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert newest is not None
    assert twistd(installed, "dida-worker", "--version") == f"DIDA {newest[1]}\n"


def test_the_stock_folders_are_installed(installed: Path) -> None:
    """The stock operators and the scripts come along, and are found from any folder."""
    code = "from dida.services.node_setup.stock import stock_folder as f; print(f('operators'), f('pmscripts'))"
    folders = [Path(found) for found in run(installed / "bin" / "python", "-c", code, cwd=installed).split()]
    packages = next(installed.glob("lib/python*/site-packages"))
    assert folders == [packages / "dida/stock/operators", packages / "dida/stock/pmscripts"]
    for folder in folders:
        assert files(folder) == files(ROOT / folder.name) != set()
