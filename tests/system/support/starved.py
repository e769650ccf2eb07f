"""Runs a system, and waits for its health, for tests that take it through chapters."""

import os
import signal
import time
from contextlib import contextmanager

from dida.process.clock import utc
from tools.harness.nodes import until

STUCK = 900
"""The seconds after which a command, or a wait of this test, counts as stuck rather than slow."""


@contextmanager
def running(process):
    with process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def chapter(title):
    began = time.monotonic()
    print(f"{utc():%X} {title}", flush=True)  # noqa: T201
    yield
    print(f"    took {time.monotonic() - began:.0f} s, at a load of {os.getloadavg()[0]:.0f}", flush=True)  # noqa: T201


def eventually(what, condition):
    """Ask rarely, since every command takes CPU time from the system."""
    return until(what, lambda: condition() or time.sleep(3), STUCK)


def await_health(machine):
    eventually("the status is healthy", lambda: machine.verdict().startswith("healthy"))


def kill_leader(machine):
    (leader,) = eventually("a scheduler leads", lambda: [it for it in machine.nodes().values() if it.get("leading")])
    os.kill(leader["pid"], signal.SIGKILL)
