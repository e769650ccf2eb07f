"""Nodes as real processes, for tests: started with twistd, waited for, ended by their process id."""

from __future__ import annotations

import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from tools.harness.netcat import Netcat, object_of
from tools.harness.patience import Patience
from tools.harness.secured import prepare

ROOT = Path(__file__).parent.parent.parent
TWISTD = (sys.executable, "-c", "from twisted.scripts.twistd import run; run()")
"""twistd of the interpreter that runs the tests, whatever is on the PATH."""
START_TIME = 60.0
"""Seconds after which a process that should start or end counts as stuck, even on a slow and busy machine."""

NO_PROJECT_LIST = {"XDG_STATE_HOME": os.devnull}
"""Keeps a test's projects out of the account's list, where they would move the ports of other tests."""

_T = TypeVar("_T")
PORT_BLOCKS = range(12_000, 32_500, 500)
"""The first port of each block. All are below the range that the kernel uses for outgoing connections."""


def free_port() -> int:
    """Return an unused TCP port that no other test process will pick."""
    for port in itertools.islice(_own_ports(), PORT_BLOCKS.step):
        if _is_free(port):
            return port
    _own_ports.cache_clear()  # the block is full
    return free_port()


@cache
def _own_ports() -> Iterator[int]:
    """Reserve a block of TCP ports by holding its first UDP port until this process exits."""
    for first in random.SystemRandom().sample(PORT_BLOCKS, len(PORT_BLOCKS)):
        with socket.socket(type=socket.SOCK_DGRAM) as lock, suppress(OSError):
            lock.bind(("127.0.0.1", first))
            lock.detach()
            return itertools.cycle(range(first, first + PORT_BLOCKS.step))
    raise OSError("all test ports are reserved: run fewer test processes at once")


def _is_free(port: int) -> bool:
    with socket.socket() as found:
        try:
            found.bind(("", port))
        except OSError:
            return False
        return True


def until(what: str, condition: Callable[[], _T], seconds: float = START_TIME) -> _T:
    """What `condition` gives once it is true; for other processes, whose events can't be awaited.

    The usual `START_TIME` is stretched on a busy machine. Any other limit is the caller's own, and is exact.
    """
    began, patience = time.monotonic(), Patience(seconds)
    while not (result := condition()):
        waited = time.monotonic() - began
        is_late = patience.has_run_out() if seconds == START_TIME else waited >= seconds
        assert not is_late, f"not within {seconds} s: {what}"
        time.sleep(min(0.01 + waited / 50, 0.1))  # a long wait leaves the CPU to the nodes
    return result


def environment(more: Mapping[str, str] | None = None) -> dict[str, str]:
    """For a process that runs this source tree, from whatever folder; `more` counts before the rest."""
    return {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1", **NO_PROJECT_LIST, **(more or {})}


def commit() -> str:
    """Return the commit of this source tree, with a + if files were changed since."""
    try:
        words = ["git", "-C", str(ROOT), "describe", "--always", "--abbrev=12", "--dirty=+"]
        return subprocess.run(words, check=True, capture_output=True, text=True, timeout=600).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def _limited(descriptors: int) -> tuple[str, ...]:
    return "sh", "-c", f'ulimit -n {descriptors} && exec "$@"', "sh"


class NodeProcess:
    """`twistd -n COMMAND OPTION…` as a separate process, its output in a file."""

    def __init__(
        self,
        command: str,
        *options: str,
        folder: Path,
        port: int | None = None,
        more: Mapping[str, str] | None = None,
        descriptors: int | None = None,
    ) -> None:
        """`more` are variables of its environment, `descriptors` how many it may have open."""
        self.port = port
        self.paused = False
        self._paused_at = float("-inf")
        self._output = folder / f"{command}-{port}.output"
        prepare(command, options)
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                [*(_limited(descriptors) if descriptors else ()), *TWISTD, "-n", command, *options],
                cwd=folder,
                env=environment(more),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def output(self) -> str:
        """All that it has printed so far."""
        return self._output.read_text(errors="replace")

    def connect(self, timeout: float = START_TIME) -> Netcat:
        """A connection to its port."""
        assert self.port is not None
        return Netcat(self.port, timeout=timeout)

    def ask(self, line: str) -> str:
        """Return the reply to one line, over a separate connection."""
        with self.connect() as netcat:
            return netcat.ask(line)

    def status(self) -> dict[str, Any]:
        """What `status` answers."""
        return object_of(self.ask("status"))

    def wait_ready(self, seconds: float = START_TIME) -> NodeProcess:
        """Until `status` says ready; its output is in the failure when it never does."""

        def ready() -> bool:
            assert self.process.poll() is None, f"it ended with {self.process.returncode}:\n{self.output}"
            try:
                return self.status().get("ready") is True
            except (OSError, EOFError):
                return False

        try:
            until("the node is ready", ready, seconds)
        except AssertionError as problem:
            raise AssertionError(f"{problem}\n{self.output}") from None
        return self

    def wait_end(self, seconds: float = START_TIME) -> int:
        """Return its exit status, once it ends on its own."""
        return self.process.wait(seconds)

    def kill(self) -> None:
        """Kill it at once, with no clean-up."""
        self.signal(signal.SIGKILL)
        self.process.wait(START_TIME)

    def signal(self, number: int) -> None:
        """Send a signal, SIGSTOP and SIGCONT for instance."""
        self.process.send_signal(number)

    def pause(self) -> None:
        """SIGSTOP"""
        self.paused = True
        self._paused_at = time.monotonic()
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """SIGCONT"""
        if self.paused:
            self._paused_at = time.monotonic()
            self.signal(signal.SIGCONT)
            self.paused = False

    def paused_since(self, moment: float) -> bool:
        """Whether it was paused for a part of the time since `moment` (of the monotonic clock)."""
        return self.paused or self._paused_at >= moment

    def ask_to_end(self) -> None:
        """SIGTERM, also where it is paused."""
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)

    def end(self) -> None:
        """Ask it to end; kill it when it does not."""
        self.ask_to_end()
        try:
            self.process.wait(5)
        except subprocess.TimeoutExpired:
            self.kill()
