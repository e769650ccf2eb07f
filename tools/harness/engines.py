"""Local Dask and Ray clusters."""

from __future__ import annotations

import os
import re
import secrets
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tools.harness.nodes import environment, free_port, until


class DaskCluster:
    """A Dask scheduler and its workers, as processes."""

    name = "dask"
    variables: Mapping[str, str] = {}
    """What clients need in their environment."""

    def __init__(self, folder: Path, workers: int = 2, threads: int = 8, before: Sequence[str] = ()) -> None:
        """`before` is a command that wraps each process."""
        self._before = before
        self.port = free_port()
        self.address = f"tcp://127.0.0.1:{self.port}"
        self._folder = folder
        self._threads = threads
        self.scheduler = self._scheduler()
        self.workers = [self._worker() for _ in range(workers)]

    def _start(self, *words: str) -> subprocess.Popen[bytes]:
        with (self._folder / f"dask-{words[0]}.output").open("ab") as output:
            command = [*self._before, sys.executable, "-m", "dask", *words, "--host", "127.0.0.1", "--no-dashboard"]
            more = {"DASK_DISTRIBUTED__COMM__TIMEOUTS__CONNECT": "30s", "PYTHONWARNINGS": "ignore"}
            return subprocess.Popen(
                command, cwd=self._folder, env=environment(more), stdout=output, stderr=subprocess.STDOUT
            )

    def _scheduler(self) -> subprocess.Popen[bytes]:
        return self._start("scheduler", "--port", str(self.port))

    def _worker(self) -> subprocess.Popen[bytes]:
        return self._start("worker", self.address, "--no-nanny", "--nthreads", str(self._threads))

    def add_worker(self, *options: str) -> None:
        """Start one more worker, with these options of `dask worker`."""
        self.workers.append(self._start("worker", self.address, "--no-nanny", *options))

    def replace_worker(self, number: int) -> None:
        """SIGKILL, and another one in its place."""
        _kill(self.workers[number])
        self.workers[number] = self._worker()

    def replace_scheduler(self) -> None:
        """SIGKILL, and another one at the same port; the workers end without it, and others take their places."""
        _kill(self.scheduler)
        self.scheduler = self._scheduler()
        for number in range(len(self.workers)):
            self.replace_worker(number)

    def end(self) -> None:
        for process in (*self.workers, self.scheduler):
            _kill(process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait(10)


class RayCluster:
    """A node of Ray, which has all it needs; its processes are in one session of the system."""

    name = "ray"

    def __init__(
        self, folder: Path, threads: int = 4, options: str = "", more: Mapping[str, str] | None = None
    ) -> None:
        """`options` are for `ray start`; `more` are environment variables of the node and its clients."""
        self._options = options
        self._folder = folder
        self._threads = threads
        self._port, client = free_port(), free_port()
        self._client = client
        self.address = f"ray://127.0.0.1:{client}"
        token = folder / "ray-token"
        token.write_text(secrets.token_hex(32))
        self.variables: Mapping[str, str] = {
            "RAY_AUTH_TOKEN_PATH": str(token),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # use loopback, and look for no other address
            **(more or {}),
        }
        self._node = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        output = self._folder / "ray.output"
        options = f"--head --block --port={self._port} --ray-client-server-port={self._client} --disable-usage-stats"
        options += f" --num-cpus={self._threads} --include-dashboard=false --object-store-memory=100000000"
        options += " --min-worker-port=10002 --max-worker-port=11999"  # below the ports of tests
        with output.open("wb") as file:
            node = subprocess.Popen(
                [sys.executable, "-m", "ray.scripts.scripts", "start", *options.split(), *self._options.split()],
                cwd=self._folder,
                # With gRPC's fork handlers, the client server often fails to start a driver, which costs 40 s.
                env=environment({"GRPC_ENABLE_FORK_SUPPORT": "0", **self.variables}),
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        until("Ray runs", lambda: "runtime started" in output.read_text() or node.poll() is not None, 60.0)
        assert node.poll() is None, output.read_text()
        return node

    def _processes(self) -> list[tuple[int, str]]:
        """All processes of the node, with their names."""
        found = []
        for each in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                session = each.joinpath("stat").read_text().rpartition(")")[2].split()[3]
                if int(session) == self._node.pid:
                    found.append((int(each.name), each.joinpath("cmdline").read_text()))
        return found

    def replace_worker(self, number: int) -> None:
        """SIGKILL for a process that executes a step; Ray starts others."""
        for pid, name in self._processes():
            if re.match(r"ray::\w*-r\d", name):
                os.kill(pid, signal.SIGKILL)
                return

    def kill_drivers(self) -> None:
        """Kill the process that Ray's client server has started for each client. The server itself stays."""
        drivers = [pid for pid, command in self._processes() if "--mode=specific-server" in command]
        assert drivers, "no client is connected"
        for pid in drivers:
            os.kill(pid, signal.SIGKILL)

    def restart(self) -> None:
        """Kill the node, and start another at the same address."""
        self.end()
        self._node = self._start()

    def end(self) -> None:
        while processes := self._processes():
            for pid, _ in processes:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self._node.wait(10)
