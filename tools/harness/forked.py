"""Node processes forked from one that has already imported Twisted and DIDA. The imports are most of a node's start.

Only tests use this. Forked nodes share a hash seed, and are not children of the test's process.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from threading import Lock

PRELOADED = ("twisted.internet.default", *(f"dida.services.{role}" for role in ("storage", "worker", "scheduler")))
PATIENCE = 60.0


class ForkServer:
    """Starts `twistd` with the given environment, which the imports may have read."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = _lasting(environment)
        self._network = _network()
        self._control: socket.socket | None = None
        self._lock = Lock()
        self._unread = b""
        self._started = 0
        self._news: dict[tuple[int, str], int] = {}

    def suits(self, environment: Mapping[str, str]) -> bool:
        """Return True if a process with that environment, in the caller's network, can be forked here."""
        return _lasting(environment) == self._environment and _network() == self._network

    def start(self, words: Sequence[str], folder: Path, output: int) -> Forked:
        """Start `twistd WORDS` in a new session, writing to the descriptor `output`."""
        with self._lock, open(os.devnull) as nothing:
            self._control = self._control or self._connect()
            number = self._started = self._started + 1
            line = json.dumps([number, [str(folder), *words]]).encode() + b"\n"
            socket.send_fds(self._control, [line], [nothing.fileno(), output, output, nothing.fileno()])
        if (pid := self.news(number, "pid", PATIENCE)) is None:
            raise OSError("the fork server started no process")
        return Forked(self, number, pid)

    def news(self, number: int, kind: str, seconds: float) -> int | None:
        """Return the `pid` of a process, or the status with which it `ended`; None if that does not come in time."""
        assert self._control is not None
        ends = time.monotonic() + seconds
        while (number, kind) not in self._news:
            left = ends - time.monotonic()
            with self._lock:
                if select.select([self._control], [], [], max(0.0, min(left, 0.01)))[0]:
                    if not (data := self._control.recv(2**16)):
                        raise OSError("the fork server has ended")
                    *lines, self._unread = (self._unread + data).split(b"\n")
                    self._news |= {(int(n), what.decode()): int(value) for n, what, value in map(bytes.split, lines)}
                elif left <= 0:
                    break
        return self._news.get((number, kind))

    def _connect(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        with theirs:
            words = [sys.executable, "-c", f"from {__name__} import main; main()"]
            server = subprocess.Popen(words, env=self._environment, stdin=theirs, stdout=subprocess.DEVNULL)
        atexit.register(server.wait, PATIENCE)
        atexit.register(ours.close)
        return ours


class Forked:
    """The part of `subprocess.Popen` that tests use."""

    def __init__(self, server: ForkServer, number: int, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._server = server
        self._number = number

    def poll(self, seconds: float = 0.0) -> int | None:
        if (status := self._server.news(self._number, "ended", seconds)) is not None:
            self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float = PATIENCE) -> int:
        if (code := self.poll(timeout)) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return code


def _network() -> str:
    namespace = Path("/proc/thread-self/ns/net")
    return str(namespace.readlink()) if namespace.is_symlink() else ""


def _lasting(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name != "PYTEST_CURRENT_TEST"}


def main() -> None:
    """Be the server, and in each forked process be twistd."""
    from twisted.scripts.twistd import run

    from dida.worker.runtime.fork_server import serve

    for module in PRELOADED:
        import_module(module)
    assert "twisted.internet.reactor" not in sys.modules, "all nodes would share one reactor"
    gc.freeze()
    folder, *sys.argv[1:] = serve()
    os.close(3)
    os.setsid()
    os.chdir(folder)
    run()
