"""Runs scripts in a real puppetmaster, and reads its output."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.harness.netcat import Netcat
from tools.harness.nodes import ROOT, TWISTD, environment, free_port

SCRIPTS = ROOT / "pmscripts"
TIMEOUT = 150.0
"""Seconds for a whole script, on a machine that is busy with other things."""
STORAGE = "storage s1 localhost:5001 10\n"
ONE_OF_EACH = STORAGE + "worker w1 localhost:4001 0\nscheduler sc localhost:2000\n"


class Console:
    """A puppetmaster process, with a PCS port and a debug port of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.pcs = free_port()
        self.debug = free_port()
        self.ports: dict[str, int] = {}
        self.process: subprocess.Popen[bytes] | None = None
        self.script_file = folder / "script"
        self.output_file = folder / "console.output"

    def text(self, script: str) -> str:
        """The script with a free port for each of its ports."""
        for port in re.findall(r"localhost:(\d+)", script):
            self.ports.setdefault(port, free_port())
        return re.sub(r"localhost:(\d+)", lambda found: f"localhost:{self.ports[found[1]]}", script)

    def arguments(self, *options: str) -> list[str]:
        ports = ["--pcs", f"http://localhost:{self.pcs}", "--debug-port", str(self.debug)]
        folders = ["--files", str(SCRIPTS), "--operators", str(ROOT / "operators"), "--logs", str(self.folder / "logs")]
        folders += ["--history", str(self.folder / "history")]
        return [*TWISTD, "-n", "puppetmaster", *ports, *folders, *options]

    def start(self, script: str, *options: str) -> subprocess.Popen[bytes]:
        """Play a script from a file."""
        path = self.script_file
        path.write_text(self.text(script))
        with path.open("rb") as source, self.output_file.open("wb") as output:
            self.process = subprocess.Popen(
                self.arguments(*options),
                cwd=self.folder,
                env=environment(),
                stdin=source,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return self.process

    def play(self, script: str, *options: str) -> tuple[int, list[str]]:
        """Exit status, and the lines that were printed."""
        status = self.start(script, *options).wait(TIMEOUT)
        return status, self.output

    @property
    def output(self) -> list[str]:
        return self.output_file.read_text().splitlines()

    def nobody_listens(self) -> bool:
        """Whether all nodes and the PCS are gone."""
        return not any(_listens(port) for port in (self.pcs, *self.ports.values()))

    def end(self) -> None:
        """Whatever the test left running."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            self.process.wait(20)
        if _listens(self.pcs):
            with Netcat(self.pcs) as pcs:
                pcs.ask("stop")
                pcs.send("crash")


def _listens(port: int) -> bool:
    try:
        Netcat(port, timeout=1).close()
    except OSError:
        return False
    return True


@pytest.fixture
def console(tmp_path: Path) -> Iterator[Console]:
    made = Console(tmp_path)
    yield made
    made.end()


def runs(lines: list[str]) -> list[list[str]]:
    """Input, application, output and workers of each run, in the order in which they ended."""
    return [[*line.split()[2:4], line.split()[5], *line.split()[6:-2]] for line in lines if line.startswith("run ")]


def records(lines: list[str]) -> dict[str, str]:
    """The newest value of each key in the last table, all of which must be on all nodes."""
    start = max(number for number, line in enumerate(lines) if line.startswith("records on"))
    newest: dict[str, str] = {}
    for line in lines[start + 2 :]:
        if not line.startswith("  "):
            break
        words = line.split()
        assert "all" in words, f"not on all nodes: {line}"
        if not line.startswith("    "):
            newest[words[0]] = words[-1]
    return newest


FAILED = "int_conversion_failed"
ADDED = {"13": FAILED, "14": "one_ahead_of_13", "23": FAILED, "24": "one_ahead_of_23"}
