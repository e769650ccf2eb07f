"""The environment with a deployment's `requirements` on this machine. `dida.worker.runner.code.installer` builds it."""

from __future__ import annotations

import json
import os
import signal
import site
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from importlib.metadata import distributions
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

import msgspec
from packaging.utils import canonicalize_name
from twisted.logger import Logger

import dida
from dida.base.platforms import image_home_packages
from dida.errors import BadRequest
from dida.process.clock import monotonic
from dida.protocols.wire.requirements import Requirements
from dida.worker.runner.code import layer
from dida.worker.runner.code.environment_cache import READY, cache_directory, site_packages, try_lock
from dida.worker.runner.code.installer import Job
from dida.worker.runner.process.crashes import ending
from dida.worker.runner.process.interpreter import python_command

INSTALL_TIMEOUT = 900.0
"""The default of --install-timeout, in seconds."""
RETRY_AFTER = 30.0
"""The seconds after a failed installation during which `prepare` raises its error instead of trying again."""
MAX_NAMED_PACKAGES = 8
"""The most unpinned packages that a warning names."""

_log = Logger("dida.runner.code.environments")


class Environment:
    """The virtual environment for a deployment's requirements, which is built on demand and cached.

    `files` are the deployment's files, which are unpacked in `directory`. `file` names the requirements file, and
    `seconds` is the install timeout. The constructor raises BadRequest. The constructor and `warnings` may block, and
    `close` may wait up to a second for the installer to exit.
    """

    def __init__(self, directory: str, files: Mapping[str, bytes], file: str, seconds: float) -> None:
        self._requirements = Requirements(
            file, files.get, lambda path: any(f"{name}/".startswith(f"{path}/") for name in files), dida.__version__
        )
        lines = self._requirements.lines
        inputs = sorted({name for line in lines if line.path for name in files if line.needs(name)})
        package = os.path.realpath(os.path.dirname(dida.__file__))
        sites = {*site.getsitepackages(), site.getusersitepackages()}
        if home_packages := image_home_packages():
            sites.add(home_packages)
        layers = list(dict.fromkeys(os.path.realpath(each) for each in sys.path if each in sites))
        content = [
            [sys.version, sys.base_prefix, sysconfig.get_platform(), dida.__version__, package, layers],
            Path(layer.__file__).read_text("utf-8"),
            [(line.text, line.constraint, line.path) for line in lines],
            [(name, sha256(files[name]).hexdigest()) for name in inputs],
        ]
        self.path = cache_directory() / sha256(json.dumps(content).encode()).hexdigest()[:16]
        self.python = str(self.path / "bin" / "python")
        self.file = file
        self._job = Job(str(self.path), directory, file, lines, inputs, package, layers, seconds)
        self._ready = str(self.path / READY)
        self._lock: int | None = None
        self._installer: tuple[subprocess.Popen[bytes], IO[bytes]] | None = None
        self._problem = ""
        """Why the last installation has failed."""
        self._failed_at = 0.0
        self._ignores_failure = False
        """True if a failure of the running installer will be ignored.

        `forget_failure` sets this if an installer is running at the time.
        """

    def exists(self) -> bool:
        """Return True if some process has finished building the environment."""
        return os.access(self._ready, os.F_OK)

    def is_ready(self) -> bool:
        """Return True if `prepare` has succeeded, and nobody has deleted the environment since."""
        if self._lock is not None and not (os.fstat(self._lock).st_nlink and self.exists()):
            self._release()
        return self._lock is not None

    def is_installing(self) -> bool:
        """Return True while its installer runs."""
        if self._installer is not None and (status := self._installer[0].poll()) is not None:
            if status and not self._ignores_failure:
                ended = f"{self.file}: the installer ended unexpectedly ({ending(status)})"
                self._fail(self._last_line() if status == 1 and self._last_line() else ended)
            elif not status and (name := self.installer()):
                _log.info("{file} was installed by {name}", file=self.file, name=name)
            self._stop_installer()
        return self._installer is not None

    def prepare(self) -> str:
        """Start the installation if it is needed, and return a progress message, or "" if the environment is ready.

        Raises BadRequest if the installation has failed recently.
        """
        if self.is_installing():
            return self._last_line() or "starting"
        try:
            if self.is_ready() or self._acquire():
                self._problem = ""
                return ""
            if not self._problem or monotonic() >= self._failed_at + RETRY_AFTER:
                self._start_installer()
                return "starting"
        except OSError as problem:
            self._fail(f"{self.file} cannot be installed: {problem}")
        raise BadRequest(self._problem)

    def forget_failure(self) -> None:
        """Forget a failed installation, so that the next `prepare` tries again at once.

        If an installer is still running, a failure of that installer is forgotten too.
        """
        self._ignores_failure = self.is_installing()
        self._problem = ""

    def warnings(self) -> list[str]:
        """Return warnings about skipped requirements and unpinned packages.

        An unpinned package may have a different version on each machine.
        """
        pinned = {line.name for line in self._requirements.lines if line.pinned}
        found = sorted(
            f"{each.name}=={each.version}"
            for each in distributions(path=[str(site_packages(self.path))])
            if canonicalize_name(each.name) not in pinned and not each.read_text("direct_url.json")
        )
        found[MAX_NAMED_PACKAGES:] = (
            [f"{len(found) - MAX_NAMED_PACKAGES} more"] if len(found) > MAX_NAMED_PACKAGES else []
        )
        unpinned = f"{self.file} has unpinned packages, so machines may differ: pin {', '.join(found)}"
        return self._requirements.warnings + [unpinned] * bool(found)

    def installer(self) -> str:
        """Return the program that has installed its packages, uv or pip; empty if it has none."""
        for record in site_packages(self.path).glob("*.dist-info/INSTALLER"):
            with suppress(OSError):
                return record.read_text("utf-8", "replace").strip()
        return ""

    def close(self) -> None:
        """Stop installing, and allow the environment to be removed."""
        self._stop_installer()
        self._release()

    def _acquire(self) -> bool:
        if self.exists():
            self._lock = try_lock(self.path, exclusive=False)
            self._note_use()
        return self.is_ready()

    def _release(self) -> None:
        if self._lock is not None:
            self._note_use()
            os.close(self._lock)
            self._lock = None

    def _note_use(self) -> None:
        with suppress(OSError):
            os.utime(self._ready)

    def _fail(self, why: str) -> None:
        self._problem, self._failed_at = why, monotonic()
        _log.warn("{why}", why=why)

    def _start_installer(self) -> None:
        self._problem, self._ignores_failure = "", False
        status = TemporaryFile()  # noqa: SIM115 - `_stop_installer` closes it
        try:
            with TemporaryFile() as job:
                job.write(json.dumps(msgspec.to_builtins(self._job)).encode())  # paths need not be UTF-8
                job.seek(0)
                command = [*python_command("", "dida.worker.runner.code.installer"), str(job.fileno())]
                process = subprocess.Popen(  # noqa: S603
                    command, stdin=subprocess.PIPE, stdout=status, pass_fds=[job.fileno()], start_new_session=True
                )
        except OSError:
            status.close()
            raise
        self._installer = process, status
        _log.info("installing {file} in {path}", file=self.file, path=str(self.path))

    def _last_line(self) -> str:
        assert self._installer is not None
        return os.pread(self._installer[1].fileno(), 65536, 0).partition(b"\n")[0].decode(errors="replace")

    def _stop_installer(self) -> None:
        if self._installer is not None:
            (process, status), self._installer = self._installer, None
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            with suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=1)
            status.close()
