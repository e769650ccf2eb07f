"""A whole system as processes: two storage nodes, a worker, a scheduler; a gateway, if a test wants one."""

from __future__ import annotations

import shutil
from pathlib import Path

from tools.harness.clusters import StorageCluster
from tools.harness.nodes import ROOT, NodeProcess, free_port, until

OPERATORS = """
import time

class Fails:
    def configure_storage(self, storage):
        pass

    def process_record(self, meta, input, previous_output):
        raise ValueError(input)


class Sleeps(Fails):
    def process_record(self, meta, input, previous_output):
        time.sleep(float(input))
        return input


class Traced(Fails):
    def process_record(self, meta, input, previous_output):
        print("traced")
        return meta.traceparent


class Writes(Fails):
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        self.storage.write(input, self.storage.read(input).value + "!")
        return previous_output or input
"""


class Whole:
    """Two storage nodes, a worker and a scheduler, as processes."""

    def __init__(self, folder: Path, *options: str, storage=(), scheduler=(), code="") -> None:
        """`options` are for all nodes but the gateway. `code` has further operators."""
        self.folder = folder
        self._options = options
        self.storage = StorageCluster(folder, 2, *options, *storage)
        operators = folder / "operators"
        shutil.copytree(ROOT / "operators", operators, ignore=shutil.ignore_patterns("__pycache__"))
        (operators / "of_the_test.py").write_text(OPERATORS + code)
        self.port, worker = free_port(), free_port()
        self.worker = self._start("dida-worker", "w1", worker, "--operators", str(operators))
        self._rest = ("--worker", f"w1=http://127.0.0.1:{worker}", *self.storage.members, *scheduler)
        self.start_scheduler()

    def start_scheduler(self) -> None:
        self.scheduler = self._start("dida-scheduler", "sc1", self.port, *self._rest)

    def _start(self, command: str, id: str, port: int, *more: str) -> NodeProcess:
        words = ("--id", id, "--url", f"http://127.0.0.1:{port}", *more, *self._options)
        return NodeProcess(command, *words, folder=self.folder, port=port).wait_ready()

    def start_gateway(self, port: int = 0) -> tuple[NodeProcess, int]:
        """Start a gateway; return it and its port."""
        port = port or free_port()
        words = ("--id", f"g{port}", "--url", f"http://127.0.0.1:{port}", "--scheduler", f"localhost:{self.port}")
        node = NodeProcess("dida-http", *words, folder=self.folder)
        until("the gateway listens", lambda: f"starting on {port}" in node.output)
        return node, port

    def end(self) -> None:
        self.scheduler.end()
        self.worker.end()
        self.storage.end()
