"""Runs the puppetmaster (DIDA's script console) for `dida up SCRIPT`, to start the nodes and play the script."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from threading import Thread

from dida.errors import DidaError, UserError
from dida.supervisor.layout import Layout
from dida.supervisor.progress import await_end
from dida.supervisor.reporter import Reporter
from dida.supervisor.stopping import STOP_TIMEOUT

PUPPETMASTER = (sys.executable, "-c", "from twisted.scripts.twistd import run; run()", "-n", "puppetmaster")


def node_lines(layout: Layout) -> list[str]:
    """Return the commands that start the nodes."""
    lines = []
    for role, id, address in layout.nodes:
        more = " 0" if role in ("storage", "worker") else " standby" if role == "scheduler" and id != "sc1" else ""
        lines.append(f"{role} {id} {address}{more}")
    return lines


def check_after_nodes(script: Path, content: bytes, layout: Layout) -> None:
    """Check the script without running it, and raise UserError for lines that cannot succeed.

    The check assumes that the nodes of `layout` have been started first.
    """
    from dida.console.puppetmaster import checking
    from dida.console.puppetmaster.script import parse_script
    from dida.services.node_setup.stock import stock_folder

    if layout.reserved:
        raise UserError("a script's system has no reserved workers: remove the [workers.NAME] tables, or the script")
    lines = parse_script("\n".join(node_lines(layout)).encode())
    lines += parse_script(content, str(script))
    if wrong := checking.check(lines, [stock_folder("pmscripts")], ()):
        raise UserError("\n".join(f"{line}: {problem}" for line, problem in wrong))


class Puppetmaster:
    """A puppetmaster child process that keeps running after its script. Its output is relayed to the user."""

    def __init__(
        self, script: Path, layout: Layout, words: Sequence[str], environment: dict[str, str], reporter: Reporter
    ) -> None:
        self._reporter = reporter
        self._nodes = len(layout.nodes)
        self._process = subprocess.Popen(  # noqa: S603
            [*PUPPETMASTER, "--stay", *words, *(f"--first={line}" for line in node_lines(layout))],
            stdin=script.open("rb"),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            start_new_session=True,  # Ctrl-C is for this process, which ends that one in order
            env={**os.environ, **environment},
        )
        assert self._process.stdout is not None
        self._output = self._process.stdout

    def await_ready(self) -> list[str]:
        """Wait until all nodes are ready, and return the addresses of the puppetmaster's PCS processes."""
        pcs: list[str] = []
        ready = 0
        for line in self._output:
            self._reporter.relay(line)
            if line.startswith("pcs "):
                pcs.append(line.split()[-1])
            ready += line.startswith("ready ")
            if ready == self._nodes:
                return pcs
            if line.startswith("played "):
                break
        raise DidaError("unavailable", "the system did not start; the lines above say why")

    def wait(self) -> int:
        """Relay the puppetmaster's output until it exits, and return its exit status."""
        for line in self._output:
            self._reporter.relay(line)
        return self._process.wait()

    def stop(self, logs: Path) -> list[str]:
        """Stop the puppetmaster and its nodes. Return an error message for each node that did not stop cleanly."""
        errors: list[str] = []
        self._process.send_signal(signal.SIGTERM)
        reader = Thread(target=self._pass_on, args=(errors,), daemon=True)
        reader.start()
        if not await_end(self._process, STOP_TIMEOUT - 5):
            self._process.kill()
            errors.append(f"the nodes did not stop in time: see the logs in {logs}")
        reader.join(2)
        return errors

    def _pass_on(self, errors: list[str]) -> None:
        for line in self._output:
            if line.startswith(("failed ", "left ")):
                errors.append(line.split(maxsplit=1)[1].rstrip("\n"))
            self._reporter.relay(line)
