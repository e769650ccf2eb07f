"""Start DIDA's programs by forking a template process that has already done their imports. Only tests use this.

Imports are nine tenths of a node's start. After `install`, `subprocess.Popen` and `reactor.spawnProcess` get their
process from the template. It is adopted as a child of the caller, so waiting, signals and pipes work as usual. Its
hash seed, `sys.modules`, resource limits, umask and process group are the template's. A test that depends on them, or
on a slow start, uses the `fresh_interpreters` fixture.

Other programs start normally, as do those with a terminal, another network namespace or other interpreter settings.
`python -m tools.harness.forked PROGRAM ARGUMENT…` runs `dida` or `twistd` from a shell, with its nodes forked.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import inspect
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from threading import Lock
from types import ModuleType
from typing import Any, NoReturn

from tools.harness.patience import SAMPLE_SECONDS, Patience

PROGRAMS = {
    "twistd": ["-c", "from twisted.scripts.twistd import run; run()"],
    "node": ["-m", "dida.machine.pcs.launch"],
    "dida": ["-m", "dida.cli.main"],
    "stub": ["-m", "tests.support.stub_node"],
    "rolling": ["-m", "tools.scenarios.rolling"],
}
PARENTS = {"up", "play", "recover", "puppetmaster", "dida-pcs", "tools.scenarios.rolling"}
"""A program with one of these words starts nodes itself, and gets a template of its own."""
ROLES = "storage", "worker", "scheduler", "pcs", "http", "puppetmaster"
COMMANDS = "main", "local", "existing_project", "cluster", "deploy", "down", "nodes", "records", "runs", "tokens"
PRELOADED = (
    "encodings.idna",
    "psutil",
    "wcwidth",
    "twisted.scripts.twistd",
    "twisted.internet.default",
    "twisted.trial.itrial",  # twistd's plugin cache refers to it
    *(f"dida.services.{role}" for role in ROLES),
    *(f"dida.cli.{module}" for module in COMMANDS),
    "dida.client.sync",
    "dida.storage.disk.shrinking",
    "dida.supervisor.foreground.terminal",
    "dida.supervisor.running",
)
SETTINGS = "PYTHON", "LD_", "LC_", "LANG", "TZ"
"""Prefixes of the environment variables that an interpreter reads when it starts."""
UNSUPPORTED = "shell", "executable", "preexec_fn", "pass_fds", "uid", "gid", "gids"
"""Arguments of `Popen` that need a fresh process."""
PR_SET_CHILD_SUBREAPER = 36
TIMEOUT = 60.0
PADDING = " " * 8192
"""Room in the template's command line and environment for those of a program."""

_prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None
template: Template | None = None


class Template:
    """The connection to a template. It must be a child of this process, and is started when first needed."""

    def __init__(self, environment: Mapping[str, str], control: socket.socket | None = None) -> None:
        self._environment = dict(environment)
        self._context = _context(environment)
        self._controls = {os.getpid(): control} if control else {}
        self._lock = Lock()

    def start(
        self, words: Sequence[Any], environment: Mapping[str, str] | None, files: Sequence[int], cwd: Any, session: bool
    ) -> int | None:
        """Return the pid of a new child with these three standard files; None if it needs a fresh interpreter."""
        words = [os.fsdecode(word) for word in words] if isinstance(words, list | tuple) else [""]
        environment = os.environ if environment is None else environment
        known = words[0] == sys.executable and words[1:3] in PROGRAMS.values()
        if not known or _context(environment) != self._context or any(map(os.isatty, files)):
            return None
        request = json.dumps([words, dict(environment), os.path.abspath(cwd or "."), session]).encode()
        assert _prctl is not None
        with self._lock:
            control = self._controls.get(os.getpid()) or self._controls.setdefault(os.getpid(), self._connect())
            control.settimeout(SAMPLE_SECONDS)
            _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # only briefly: other orphans would stay as zombies
            try:
                socket.send_fds(control, [request], files)
                return _await_pid(control)
            except BaseException:
                self._controls.pop(os.getpid()).close()  # a late reply must not answer the next request
                raise
            finally:
                _prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def _connect(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            words = [sys.executable, "-c", "from tools.harness.forked import serve; serve()", PADDING]
            environment = {**self._environment, "PADDING": PADDING}
            os.posix_spawn(words[0], words, environment, file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)])
        atexit.register(ours.close)
        return ours


def _await_pid(control: socket.socket) -> int:
    """Return the pid with which the template answers a request."""
    patience = Patience(TIMEOUT)
    while not patience.has_run_out():
        with suppress(TimeoutError):
            return int(control.recv(32))
    raise TimeoutError("the template process has not forked")


def install(environment: Mapping[str, str]) -> None:
    """From now on, fork the programs that have this environment's interpreter settings. Only on Linux."""
    global template  # noqa: PLW0603 - one per process
    if _prctl is not None:
        template = Template(environment)
        _intercept()


def _context(environment: Mapping[str, str]) -> tuple[object, ...]:
    settings = {name: value for name, value in environment.items() if name.startswith(SETTINGS)}
    settings.pop("PYTHONDONTWRITEBYTECODE", None)
    return os.readlink("/proc/thread-self/ns/net"), settings


def _intercept() -> None:
    """Patch `os.execv`, and the private methods in which the standard library and Twisted create a process."""
    from twisted.internet.process import Process

    execute, spawn = subprocess.Popen._execute_child, Process._trySpawnInsteadOfFork

    def popen(self: Any, *arguments: Any) -> None:
        given = inspect.signature(execute).bind(self, *arguments).arguments
        if template and not any(given[name] for name in UNSUPPORTED):
            ends = given["p2cread"], given["c2pwrite"], given["errwrite"]
            files = [number if end == -1 else end for number, end in enumerate(ends)]
            if pid := template.start(given["args"], given["env"], files, given["cwd"], given["start_new_session"]):
                self.pid, self._child_created = pid, True
                self._close_pipe_fds(
                    *(given[pipe + end] for pipe in ("p2c", "c2p", "err") for end in ("read", "write"))
                )
                return
        execute(self, *arguments)

    def spawn_process(self: Any, *arguments: Any) -> bool:
        cwd, _, _, _, words, environment, options = arguments
        files = options.get("fdmap", {})
        if template and sorted(files) == [0, 1, 2]:
            self.pid, self.status = template.start(words, environment, [files[n] for n in range(3)], cwd, False), -1
        return bool(self.pid) or spawn(self, *arguments)

    def execv(path: str, words: list[str], original: Any = os.execv) -> None:
        if template and words[1:3] == PROGRAMS["twistd"]:
            _run(words)
        if words[1:4] == [*PROGRAMS["dida"], "up"]:  # the end of `dida join`
            words = [words[0], "-m", "tools.harness.forked", "dida", *words[3:]]
        original(path, words)

    subprocess.Popen._execute_child, Process._trySpawnInsteadOfFork, os.execv = popen, spawn_process, execv


def _fork_on_request(control: socket.socket) -> list[str]:
    """Serve requests until the connection closes. Return in each new process, with its command line."""
    global template  # noqa: PLW0603
    while True:
        request, files = b"", []
        with suppress(ConnectionError):
            request, files, _, _ = socket.recv_fds(control, 2**20, 3)
        if not request:
            os._exit(0)
        if middle := os.fork():
            for file in files:
                os.close(file)
            os.waitpid(middle, 0)
            continue
        middle = os.getpid()
        if os.fork():
            os._exit(0)
        while os.getppid() == middle:
            time.sleep(0.0005)
        words, environment, cwd, session = json.loads(request)
        if session:
            os.setsid()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if PARENTS.isdisjoint(words):
            template = None
            break
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            theirs.close()
            template = Template(environment, ours)
            atexit.register(ours.close)
            break
        ours.close()
        control.close()
        control = theirs
        os.setsid()  # signals to the program's process group are not for its template
        for file in files:
            os.close(file)
    _appear_as(words, environment)
    with control:
        control.send(b"%d" % os.getpid())
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    os.chdir(cwd)
    sys.dont_write_bytecode = bool(environment.get("PYTHONDONTWRITEBYTECODE"))
    return words


def _appear_as(words: Sequence[str], environment: Mapping[str, str]) -> None:
    """Take on a program's environment, and show it and the command line in /proc."""
    os.environ.clear()  # first, because the C library points into the memory that is overwritten
    os.environ.update(environment)
    bounds = [int(field) for field in Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49]]
    _overwrite(*bounds[:2], words)
    _overwrite(*bounds[2:], [f"{name}={value}" for name, value in environment.items()])


def _overwrite(start: int, end: int, words: Sequence[str]) -> None:
    ctypes.memmove(start, b"\0".join(map(os.fsencode, words)).ljust(end - start, b"\0"), end - start - 1)


def _run(words: list[str]) -> NoReturn:
    _, kind, program, *sys.argv[1:] = sys.orig_argv = words
    if kind == "-c":
        exec(program, {"__name__": "__main__"})
    else:
        sys.path[0] = os.getcwd()  # as with `python -m`
        sys.modules.pop(program, None)
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    sys.exit()


def _spare_from_teardown(modules: dict[str, ModuleType]) -> None:
    """Keep an exiting interpreter from freeing these modules, which would copy most of the template's memory."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))
    for name in modules.keys() - {"__main__", "builtins", "sys"}:
        sys.modules.pop(name, None)


def serve() -> None:
    """Run a template; each process forked from it then runs its program."""
    gc.disable()
    preloaded: dict[str, ModuleType] = {}
    atexit.register(_spare_from_teardown, preloaded)  # before other handlers are registered, so that it runs last
    for module in PRELOADED:
        import_module(module)
    _intercept()
    preloaded.update(sys.modules)
    assert "twisted.internet.reactor" not in sys.modules, "all nodes would share one reactor"
    control = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "r+") as nothing:
        for number in range(3):
            os.dup2(nothing.fileno(), number)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()
    gc.enable()
    _run(_fork_on_request(control))


if __name__ == "__main__":
    install(os.environ)
    _run([sys.executable, *PROGRAMS[sys.argv[1]], *sys.argv[2:]])
