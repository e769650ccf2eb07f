"""Windows, macOS and restricted kernels, imitated by hiding the calls that they lack."""

import ctypes
import errno
import ntpath
import os
import subprocess
import sys
import threading
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from dida.client.deploying import shipping
from dida.machine.pcs.processes import POLL_INTERVAL, AdoptedProcess, start_time
from dida.worker.runner.code import watch
from dida.worker.runner.process import seccomp

SUPPORT = Path(__file__).parents[1] / "support"
USERS_TEST = """
import dida, dida.aio, dida.celery.backend, dida.sql, dida.django.caches
import dida.supervisor.joining, dida.supervisor.leaving

@dida.operator
def double(text: str) -> str:
    return text * 2

def test_it(dida_client):
    assert dida_client.call(double, "a" * 2**20) == "a" * 2**21
"""


def python(platform, *words, cwd=None):
    variables = {**os.environ, "PYTHONPATH": str(SUPPORT / platform), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run([sys.executable, *words], env=variables, cwd=cwd, capture_output=True, text=True, timeout=100)


@pytest.mark.system
def test_the_fixture_works_on_windows(tmp_path):
    (tmp_path / "test_it.py").write_text(USERS_TEST)
    done = python("like_windows", "-m", "pytest", "-p", "dida.pytest_plugin", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout


@pytest.mark.system
def test_every_command_loads_on_windows():
    done = python("like_windows", "-m", "dida.cli.main", "--help")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.system
def test_dida_up_points_to_wsl_on_windows(tmp_path):
    done = python("like_windows", "-m", "dida.cli.main", "up", cwd=tmp_path)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and "WSL" in line
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("path", "name"), [(r"C:\shop\a\b", "a/b"), (r"C:\keys", "../keys"), (r"D:\keys", "..")])
def test_bundles_from_windows_have_posix_names(path, name, monkeypatch):
    monkeypatch.setattr(shipping, "os", SimpleNamespace(path=ntpath, sep="\\"))
    assert shipping._relative(path, r"C:\shop") == name


@pytest.mark.system
def test_memory_is_known_without_proc():
    program = "import os, dida.worker.runner.process.table as it; print(it.resident_memory(os.getpid()))"
    assert int(python("posix_only", "-c", program).stdout) > 2**20


def test_a_process_has_the_identity_that_earlier_releases_recorded():
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    ticks = Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]
    assert start_time(os.getpid()) == f"{boot} {ticks}"


@pytest.mark.system
@pytest.mark.parametrize("error", [errno.ENOSYS, errno.EPERM])
def test_a_process_is_adopted_without_pidfd(error, monkeypatch):
    def refuse(pid):
        raise OSError(error, "")

    monkeypatch.setattr(os, "pidfd_open", refuse)
    clock, endings = Clock(), []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        AdoptedProcess(clock, other.pid, endings.append).signal("KILL")
        assert other.wait() == -9
    clock.advance(POLL_INTERVAL)
    assert len(endings) == 1


def test_only_a_sandbox_needs_seccomp(monkeypatch):
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(prctl=lambda *_: -1))
    monkeypatch.setattr(ctypes, "get_errno", lambda: errno.EINVAL)
    seccomp.forbid(sandbox=False)
    with pytest.raises(OSError, match="seccomp"):
        seccomp.forbid(sandbox=True)


def test_without_inotify_a_step_scans_the_project_only_after_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "_libc", object())
    edited, added = tmp_path / "edited.py", tmp_path / "added.py"
    edited.touch()
    scanners, scandir = [], os.scandir
    with closing(watch.Watch([str(tmp_path)], [])) as files:
        monkeypatch.setattr(os, "scandir", lambda path: scanners.append(threading.get_ident()) or scandir(path))
        assert files.changed() == []
        assert threading.get_ident() not in scanners
        edited.write_text("1")
        assert files.changed() == [str(edited)]
        added.touch()
        while not (changed := files.changed()):
            time.sleep(0.02)
        assert changed == [str(added)]
