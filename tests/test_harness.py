"""The safeguards of the test suite itself."""

import re
import subprocess
import sys

import pytest

from tools.harness.nodes import PORT_BLOCKS, environment, free_port
from tools.harness.patience import Patience

pytestmark = pytest.mark.system

SKIPS = """
import pytest
def test_called(): pytest.skip("no browser")
@pytest.mark.skipif(True, reason="not root")
def test_marked(): pass
def test_expected(): pytest.skip("it takes Linux 6.12")
"""


def python(*arguments, cwd=None):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=cwd, env=environment(), capture_output=True, text=True, timeout=120).stdout


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "summary"), [((), "4 skipped"), (("--fail-on-skip",), "1 failed, 1 skipped, 2 errors")]
)
def test_unexpected_skips_fail_only_on_request(tmp_path, options, summary):
    (tmp_path / "test_functions.py").write_text(SKIPS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('not_installed')")
    plugins = "--disable-plugin-autoload", "-p", "tests.support.skips"
    assert summary in python("-m", "pytest", *plugins, "--continue-on-collection-errors", *options, cwd=tmp_path)


def test_processes_never_share_a_port():
    ours = {free_port() for _ in range(PORT_BLOCKS.step)}
    theirs = python("-c", "from tools.harness.nodes import free_port; print(free_port())")
    assert int(theirs) not in ours


STUCK = """
import time
import pytest

@pytest.mark.timeout(0.01, func_only=True)
def test_stuck(): time.sleep(9999)
"""


def test_a_stuck_test_ends_the_run_with_its_stack(tmp_path):
    (tmp_path / "test_stuck.py").write_text(STUCK)
    plugins = "--disable-plugin-autoload", "-ptimeout", "-ptests.support.watchdog"
    assert "in test_stuck" in python("-m", "pytest", *plugins, cwd=tmp_path)


@pytest.mark.parametrize(("load", "seconds"), [(0.0, 60), (1.0, 60), (4.0, 240), (1000.0, 600)])
def test_a_deadline_is_stretched_by_the_load_up_to_a_bound(load, seconds):
    now = 0
    patience = Patience(60, lambda: now, lambda: load)
    while not patience.has_run_out():
        now += 1
    assert now == pytest.approx(seconds, abs=1)


def test_the_slowest_files_include_the_time_of_their_processes(tmp_path):
    spin = "import time\\nwhile time.process_time() < 1: pass"
    (tmp_path / "test_a.py").write_text("def test(): pass")
    (tmp_path / "test_b.py").write_text(
        f"import os, sys\ndef test(): os.spawnl(0, sys.executable, 'p', '-c', '{spin}')"
    )
    plugins = "--disable-plugin-autoload", "-ptests.support.cpu_times"
    output = python("-m", "pytest", *plugins, "--slowest-files=1", cwd=tmp_path)
    assert re.findall(r"(?m)^ +(\d+) s  (\S+)$", output) == [("1", "test_b.py")]
