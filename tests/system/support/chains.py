"""A system of real nodes with operators that count."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

from tools.harness.clusters import StorageCluster
from tools.harness.netcat import Netcat, object_of
from tools.harness.nodes import NodeProcess, free_port

DEADLINE = 60.0
"""Seconds that a run may take."""
COUNTING = '''
import time

class CountOperator:
    """Counts at key `input` by compare-and-swap, and takes its time."""

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        time.sleep(0.1)  # long enough for a kill to meet it
        while True:
            count = int(self.storage.read(input).value)
            if self.storage.update_if_value_is(input, str(count), str(count + 1)) is not None:
                return previous_output + "+"


class NapOperator:
    """Adds one at key `input` with a plain write, after a nap: when it is paused in it, its write is a late one."""

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        count = int(self.storage.read(input).value)
        time.sleep(1.0)  # the nap: longer than the pauses
        self.storage.write(input, str(count + 1))
        return previous_output + "+"


class AddOperator:
    """Adds one at key `input` with a plain write."""

    def configure_storage(self, storage):
        self.storage = storage

    async def process_record(self, meta, input, previous_output):
        record = await self.storage.read(input)
        await self.storage.write(input, str(int(record.value) + 1))
        return previous_output + "+"


class MixOperator:
    """Reads, writes and compares records that other runs read and write, too."""

    def configure_storage(self, storage):
        self.storage = storage

    async def process_record(self, meta, input, previous_output):
        number = int(previous_output or input)
        a, b, c = (f"k{(number + more) % 4}" for more in (0, 1, 2))
        record = await self.storage.read(a)
        await self.storage.write(b, f"{meta.run} {number}")
        await self.storage.update_if_value_is(a if number % 2 else c, record.value, f"{meta.run} {number} if")
        await self.storage.read(c)
        await self.storage.read(a)
        return str(number + 1)
'''


class System:
    """Two storage nodes, a scheduler, and workers that are killed and replaced at the same port."""

    def __init__(
        self,
        folder: Path,
        workers: int,
        *storage_options: str,
        replicas: int = 2,
        data: bool = False,
        disks: bool = False,
    ) -> None:
        """With `data` the scheduler has a data folder, with `disks` the storage nodes have."""
        self.folder = folder
        self.data = ("--data", str(folder / "runs")) if data else ()
        self.operators = folder / "operators"
        self.operators.mkdir()
        (self.operators / "counting.py").write_text(COUNTING)
        self.cluster = StorageCluster(folder, replicas, *storage_options, disks=disks)
        self.ports = {f"w{number + 1}": free_port() for number in range(workers)}
        self.workers = {id: self._worker(id) for id in self.ports}
        self.scheduler_port = free_port()
        self.scheduler = self._scheduler()
        self.scheduler.wait_ready()

    def _worker(self, id: str) -> NodeProcess:
        url = f"http://127.0.0.1:{self.ports[id]}"
        folder = self.folder / f"{id}-{len(list(self.folder.glob(f'{id}-*')))}"
        folder.mkdir()
        options = ("--id", id, "--url", url, "--operators", str(self.operators))
        return NodeProcess("dida-worker", *options, folder=folder, port=self.ports[id])

    def _scheduler(self) -> NodeProcess:
        named = [w for id, port in self.ports.items() for w in ("--worker", f"{id}=http://127.0.0.1:{port}")]
        url = f"http://127.0.0.1:{self.scheduler_port}"
        options = (
            "--id",
            "sc1",
            "--url",
            url,
            "--run-deadline",
            str(DEADLINE),
            *named,
            *self.cluster.members,
            *self.data,
        )
        folder = self.folder / f"sc-{len(list(self.folder.glob('sc-*')))}"
        folder.mkdir()
        return NodeProcess("dida-scheduler", *options, folder=folder, port=self.scheduler_port)

    def replace_worker(self, id: str) -> None:
        """SIGKILL, and another process in its place."""
        self.workers[id].kill()
        self.workers[id] = self._worker(id)

    def replace_all(self, storage: bool) -> None:
        """SIGKILL for the scheduler and all workers at once, perhaps with the storage, and others in their places."""
        for node in (self.scheduler, *self.workers.values(), *(self.cluster.nodes.values() if storage else ())):
            node.signal(signal.SIGKILL)
        for node in (self.scheduler, *self.workers.values()):
            node.process.wait(60)
        if storage:
            self.cluster.kill_all()
            self.cluster.start_all()
        self.workers = {id: self._worker(id) for id in self.workers}
        self.scheduler = self._scheduler()
        self.scheduler.wait_ready()

    def replace_scheduler(self) -> None:
        """SIGKILL, and another process in its place."""
        self.scheduler.kill()
        self.scheduler = self._scheduler()
        self.scheduler.wait_ready()

    def populate(self, keys: int) -> None:
        for key in range(keys):
            assert self._ask_holder(f"write k{key} 0").startswith("ok ")
        for group in object_of(self.cluster.nodes[1].ask("watch"))["groups"]:
            self.cluster.wait_equal(*group)

    def _ask_holder(self, line: str) -> str:
        reply = self.cluster.nodes[1].ask(line)
        if reply.startswith("error not-here"):
            return self.cluster.nodes[json.loads(reply[reply.index("{") :])["replicas"][0]].ask(line)
        return reply

    def start(self, scheduler: Netcat, key: str, *operators: str) -> str:
        reply = scheduler.ask(f"run {key} {' '.join(operators)}")
        assert reply.startswith("ok r"), reply
        return reply.split()[1]

    def result(self, run: str) -> tuple[str, dict[str, Any], str]:
        """State, the object, and the whole reply."""
        with self.scheduler.connect(DEADLINE + 20) as scheduler:
            reply = scheduler.ask(f'result {run} {{"timeout": {DEADLINE + 10}}}')
        assert reply.startswith("ok "), reply
        return reply.split()[1], object_of(reply), reply

    def value(self, key: str) -> int:
        return int(self._ask_holder(f'read {key} {{"latest": true}}').split()[1])

    def end(self) -> None:
        self.scheduler.end()
        for worker in self.workers.values():
            worker.end()
        self.cluster.end()
