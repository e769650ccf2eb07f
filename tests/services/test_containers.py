"""What a process must do in a container: respect its CPU quota, and reap orphans."""

import os
import subprocess
import sys

import pytest

from dida.services.node_setup.memory import cores

FIRST_PROCESS = """
import os, signal, subprocess, sys, time
from dida.services.daemon.orphans import reap_orphans

reap_orphans()
shell = subprocess.run("sleep 0.1 & echo $!; exit 3", shell=True, capture_output=True)
assert shell.returncode == 3
try:
    while True:
        os.kill(int(shell.stdout), 0)  # this succeeds for a zombie too
        time.sleep(0.02)
except ProcessLookupError:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    os.kill(1, signal.SIGTERM)
    time.sleep(60)
"""


@pytest.mark.parametrize(
    ("group", "files", "expected"),
    [
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("0::/pod/app", {"pod/cpu.max": "250000 100000", "pod/app/cpu.max": "max 100000"}, 3),
        ("4:cpu,cpuacct:/docker/x", {"cpu/cpu.cfs_quota_us": "200000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        ("4:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_the_lowest_cpu_quota_limits_the_cores(tmp_path, monkeypatch, group, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(64), raising=False)
    for name, text in {"own": group, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cores(str(tmp_path), str(tmp_path / "own")) == expected


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="a PID namespace needs root")
def test_process_1_reaps_orphans_forwards_signals_and_keeps_the_exit_status():
    command = ["unshare", "--pid", "--kill-child", sys.executable, "-c", FIRST_PROCESS]
    assert subprocess.run(command, timeout=60, check=False).returncode == 7


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="a PID namespace needs root")
def test_process_1_ends_at_a_sigterm_during_its_imports(tmp_path):
    (tmp_path / "dida").write_text("import os, signal, dida.cli; os.kill(1, signal.SIGTERM)")
    command = ["unshare", "--pid", "--kill-child", sys.executable, "-P", tmp_path / "dida"]
    assert subprocess.run(command, timeout=60, check=False).returncode == 143


def test_importing_the_commands_leaves_sigterm_alone_in_other_processes(tmp_path):
    (tmp_path / "dida").write_text("import signal, dida.cli; assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL")
    assert subprocess.run([sys.executable, "-P", tmp_path / "dida"], timeout=60, check=False).returncode == 0


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="a PID namespace needs root")
def test_an_application_that_is_process_1_keeps_its_handler_of_sigterm():
    code = "import os, signal; signal.signal(signal.SIGTERM, lambda *_: os._exit(7)); import dida.cli; os.kill(1, 15)"
    command = ["unshare", "--pid", "--kill-child", sys.executable, "-c", code]
    assert subprocess.run(command, timeout=60, check=False).returncode == 7
