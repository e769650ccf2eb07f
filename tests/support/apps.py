"""Systems of real processes that run an application, and a small application for them."""

import re
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import dida
from tools.harness.nodes import NodeProcess, environment, free_port, until


def write(folder, files):
    """Write files, given by their paths within the folder."""
    for name, text in files.items():
        (path := Path(folder, name)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dedent(text))
    return Path(folder)


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def parent_of(pid):
    """Return the id of a process's parent, or None if the process is gone."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return None


class System:
    """A storage node and a scheduler, and the workers that a test starts."""

    def __init__(self, folder):
        self.folder, self.nodes, self.workers = Path(folder), [], []
        storage = self._start("dida-storage", "s1", "--replica", "1")
        self.scheduler = self._start("dida-scheduler", "sc1", "--storage", f"1=s1@localhost:{storage.port}")
        self.url = f"localhost:{self.scheduler.port}"
        storage.wait_ready()
        until("the scheduler listens", lambda: "starting on" in self.scheduler.output)

    def _start(self, command, id, *words, folder=None, more=None):
        port = free_port()
        words = (command, "--id", id, "--url", f"localhost:{port}", *map(str, words))
        self.nodes.append(node := NodeProcess(*words, folder=folder or self.folder, port=port, more=more))
        return node

    def worker(self, *words, folder=None, more=None):
        """Start a worker in a folder, and wait until the scheduler has it."""
        id = f"w{len(self.workers) + 1}"
        self.workers.append(
            node := self._start("dida-worker", id, "--scheduler", self.url, *words, folder=folder, more=more)
        )
        for each in (*self.nodes[:2], node):
            each.wait_ready()
        until("it has registered", lambda: id in self.scheduler.status()["alive"])
        return node

    def connect(self, **options):
        return dida.connect(self.url, **options)

    def cli(self, *words, folder=None):
        command = [sys.executable, "-m", "dida.cli.main", *map(str, words), "--url", self.url]
        return subprocess.run(command, cwd=folder or self.folder, env=environment(), capture_output=True, text=True)

    def __enter__(self):
        return self

    def __exit__(self, *problem):
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            if problem[0]:
                sys.stderr.write(node.output)
            assert not re.search(r"\bbug\b", node.output)  # a run's id may have these letters
            assert "Unhandled" not in node.output


def runners(worker):
    """Return the process ids of a worker's runners."""
    return [each["pid"] for each in worker.status().get("runners", ())]
