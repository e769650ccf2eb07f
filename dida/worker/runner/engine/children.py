"""The child processes in which an engine's process runs applications and deployments, one for each version.

The child is `dida.worker.runner.engine.child`. For each step it gets a socket, on which the task is the first line.
It talks to the step's worker by itself; the engine's thread only waits, so that the engine counts it as busy.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from tempfile import TemporaryFile, mkdtemp
from threading import Lock, Thread
from typing import IO, Any

import msgspec

from dida.base.platforms import EMPTY_THREAD_CONTEXTS
from dida.errors import BadRequest, UserError
from dida.functions.resources import CLOSE_TIMEOUT
from dida.process.clock import monotonic, sleep
from dida.process.progress_deadline import ProgressDeadline, activity
from dida.protocols.wire.bundles import app_in, unpack
from dida.worker.engines import subtasks
from dida.worker.runner.code.environments import Environment
from dida.worker.runner.code.source import CodeSource, file_variables, search_path
from dida.worker.runner.code.temporary import own_folder, remove
from dida.worker.runner.code.unpacked import write_files
from dida.worker.runner.engine.bundles import CodeVersion
from dida.worker.runner.messages import Launch
from dida.worker.runner.policy import DEFAULT_TIMEOUT
from dida.worker.runner.process.crashes import MAX_DUMP_BYTES, failed_import, import_deadline, slow_import
from dida.worker.runner.process.interpreter import python_command

MAX_RUNNERS = 8
"""The maximum number of child processes per engine process, not counting retired ones that are still open.

At the limit, a step that needs a new child waits for one to become idle.
"""
FREE_CHILD_TIMEOUT_SECONDS = 60.0
"""The seconds for which a step waits for one of the `MAX_RUNNERS` children to become idle, before it fails."""
IDLE_TIMEOUT = 60.0
"""Seconds after which an unused child is closed."""
POLL_INTERVAL_SECONDS = 0.25
DONE = b"done\n"
"""The line that a child sends to its parent when it has finished a step."""


class ChildLaunch(msgspec.Struct, frozen=True):
    """The startup settings that a child process reads from standard input.

    `control` and `dump` are file descriptors.
    """

    launch: Launch
    control: int
    dump: int
    dask_worker: dict[str, Any]


class NotStarted(Exception):
    """A step could not be started in a child process. The message says why."""


def unpacked(version: str, files: Mapping[str, bytes]) -> CodeSource:
    """Write a version's files to a new directory. Raises OSError and BadRequest."""
    app = app_in(files)
    directory = os.path.realpath(mkdtemp(prefix=f"{version}-", dir=own_folder()))
    try:
        write_files(directory, files)
    except OSError:
        remove(directory)
        raise
    return CodeSource(directory, app, version, tuple(files), search_path=search_path(app))


class _Runner:
    """Manages the child process for one code version: download, installation, start, use and cleanup."""

    def __init__(self, code: CodeVersion, starter: ThreadPoolExecutor) -> None:
        self.users = 0
        self.used = monotonic()
        self.problem = ""
        self._code = code
        self._starter = starter
        self._lock = Lock()
        self._source: CodeSource | None = None
        self._environment: Environment | None = None
        self._child: tuple[subprocess.Popen[bytes], socket.socket, IO[bytes]] | None = None
        self._import: ProgressDeadline | None = None
        self._loaded = False

    def is_lost(self) -> bool:
        """Return True if the child has failed to start, has exited, or has lost its files."""
        if not (self._loaded and self._child and self._source):
            return bool(self.problem)
        has_environment = self._environment is None or self._environment.exists()
        return self._child[0].poll() is not None or not (has_environment and os.path.isdir(self._source.directory))

    def is_idle(self) -> bool:
        """Return True if no step is using the child and no installation is running."""
        return not (self.users or (self._environment is not None and self._environment.is_installing()))

    def advance(self, download: Callable[[], bytes]) -> bool:
        """Perform the next stage of preparing the child, and return True once the child accepts steps.

        Raises NotStarted and DidaError.
        """
        if not self._loaded and self._lock.acquire(timeout=POLL_INTERVAL_SECONDS):
            try:
                if not (self._loaded or self.problem):
                    self._advance(download)
            except (OSError, BadRequest, UserError) as problem:
                self.problem = str(problem) if isinstance(problem, OSError) else " ".join(problem.words)
            finally:
                self._lock.release()
        if self.problem:
            raise NotStarted(self.problem)
        return self._loaded

    def _advance(self, download: Callable[[], bytes]) -> None:
        if self._source is None:
            self._source = source = unpacked(self._code.version, files := unpack(download()))
            if source.app and (file := source.app.requirements):
                self._environment = Environment(source.directory, files, file, self._code.install_timeout)
                self._source = msgspec.structs.replace(source, python=self._environment.python)
        elif self._child is not None:
            self._await_import(self._source, *self._child)
        elif self._environment is not None and self._environment.prepare():
            sleep(POLL_INTERVAL_SECONDS)
        else:
            self._child = self._starter.submit(self._start, self._source, subtasks.dask_worker()).result()

    def _start(
        self, source: CodeSource, dask_worker: dict[str, Any]
    ) -> tuple[subprocess.Popen[bytes], socket.socket, IO[bytes]]:
        variables = {**file_variables(source.app, os.curdir), **os.environ, **EMPTY_THREAD_CONTEXTS}
        (control, theirs), dump = socket.socketpair(), TemporaryFile()  # noqa: SIM115 - `close` closes it
        with theirs, TemporaryFile() as given:
            common = Launch(source, DEFAULT_TIMEOUT, self._code.import_timeout, os.getpid())
            launch = ChildLaunch(common, theirs.fileno(), dump.fileno(), dask_worker)
            given.write(json.dumps(msgspec.to_builtins(launch)).encode())
            given.seek(0)
            process = subprocess.Popen(  # noqa: S603
                python_command(source.python, "dida.worker.runner.engine.child", source.deployment),
                stdin=given,
                env=variables,
                pass_fds=[launch.control, launch.dump],
                start_new_session=True,
            )
        self._import = import_deadline(lambda: activity(process.pid), source.app, common.import_timeout, monotonic())
        control.settimeout(POLL_INTERVAL_SECONDS)
        return process, control, dump

    def _await_import(
        self, source: CodeSource, process: subprocess.Popen[bytes], control: socket.socket, dump: IO[bytes]
    ) -> None:
        """Wait briefly for the result of the child's import: an empty line on success, or else the error."""
        with suppress(TimeoutError):
            if said := control.recv(65536):
                control.settimeout(CLOSE_TIMEOUT)
                self.problem = said.decode(errors="replace").strip()
                self._loaded = not self.problem
                return
        if (status := process.poll()) is not None:
            dump.seek(0)
            self.problem = failed_import(dump.read(MAX_DUMP_BYTES), source, status, self._code.import_timeout)
        elif self._import is not None and self._import.passed(monotonic()):
            self.problem = slow_import(source.app, self._code.import_timeout)

    def execute(self, task: str) -> None:
        """Send a step to the child, and block until it finishes. Raises NotStarted if the child exits first."""
        assert self._child is not None
        mine, theirs = socket.socketpair()
        with mine, mine.makefile("rb") as lines, suppress(OSError):
            with theirs:
                socket.send_fds(self._child[1], [b"\n"], [theirs.fileno()])
            mine.sendall(task.encode() + b"\n")
            for line in lines:
                if line == DONE:
                    return
                subtasks.perform(line.decode().strip())
                mine.sendall(b"\n")
        raise NotStarted("its process has ended")

    def close(self) -> None:
        """Give the child time to close its resources, and then kill it and remove its files."""
        if self._child is not None:
            process, control, dump = self._child
            control.close()
            dump.close()
            with suppress(subprocess.TimeoutExpired):
                process.wait(CLOSE_TIMEOUT if self._loaded else 0)
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if self._environment is not None:
            self._environment.close()
        if self._source is not None:
            remove(self._source.directory)


class EngineRunners:
    """The child processes of an engine's process. Any thread may call `execute`.

    There is one for each code version and value of `CUDA_VISIBLE_DEVICES`.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._runners: dict[tuple[str, str], _Runner] = {}
        self._retired: list[_Runner] = []
        """The children that get no new steps, and are closed when their current ones finish."""
        self._starter = ThreadPoolExecutor(1, "dida-runners")
        """The long-lived thread that starts all children, because a child dies with the thread that started it."""
        Thread(target=self._close_idle, daemon=True).start()

    def execute(self, code: CodeVersion, task: str, download: Callable[[], bytes], wait: Callable[[], None]) -> None:
        """Execute a task in the version's child. Raises NotStarted, or any DidaError from `download` or `wait`.

        `wait` is called periodically until the child is ready.
        """
        with self._runner_for(code, wait) as runner:
            while not runner.advance(download):
                wait()
            runner.execute(task)

    @contextmanager
    def _runner_for(self, code: CodeVersion, wait: Callable[[], None]) -> Iterator[_Runner]:
        ends = monotonic() + FREE_CHILD_TIMEOUT_SECONDS
        while (runner := self._take(code)) is None:
            if monotonic() >= ends:
                raise NotStarted(f"{MAX_RUNNERS} other versions of the code are running there")
            wait()
            sleep(POLL_INTERVAL_SECONDS)
        try:
            yield runner
        finally:
            with self._lock:
                runner.users, runner.used = runner.users - 1, monotonic()

    def _take(self, code: CodeVersion) -> _Runner | None:
        key = code.version, os.environ.get("CUDA_VISIBLE_DEVICES", "")  # Ray sets it for each task
        with self._lock:
            if key in self._runners and self._runners[key].is_lost():
                self._retired.append(self._runners.pop(key))
            if key not in self._runners:
                if len(self._runners) >= MAX_RUNNERS:
                    if not (idle := [(each.used, it) for it, each in self._runners.items() if each.is_idle()]):
                        return None
                    self._retired.append(self._runners.pop(min(idle)[1]))
                self._runners[key] = _Runner(code, self._starter)
            self._runners[key].users += 1
            return self._runners[key]

    def _close_idle(self) -> None:
        while True:
            sleep(4 * POLL_INTERVAL_SECONDS)
            with self._lock:
                for key, each in list(self._runners.items()):
                    if each.is_idle() and (each.is_lost() or monotonic() >= each.used + IDLE_TIMEOUT):
                        self._retired.append(self._runners.pop(key))
                unused = [each for each in self._retired if not each.users]
                self._retired = [each for each in self._retired if each.users]
            for each in unused:
                each.close()
