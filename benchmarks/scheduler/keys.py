"""What the turns and the rates of keys cost, on one storage node with fsync and two workers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from itertools import count, islice

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed, pipelined
from benchmarks.common.nodes import Chains, cpu_seconds
from benchmarks.common.report import Row
from benchmarks.flows.ledger import at_least, at_most, durable_system, in_turns_row
from tools.harness.netcat import ask, object_of
from tools.harness.nodes import until

PER_KEY_RATE = 1.0
"""With a thousand keys, that allows about as many starts as the workers can take."""


class KeyedQueue:
    """A queue whose runs use so many keys in turn."""

    def __init__(self, system: Chains, name: str, keys: int, fair: bool = True) -> None:
        self._system = system
        self._name = name
        job = 'empty {{"durable": true, "queue": "{}", "queue_key": "tenant/{}"}}'
        self._jobs = (f"#r run {'x' * 100} {job.format(name, number % keys)}" for number in count())
        self.change("set", f'{{"fair": {str(fair).lower()}}}')

    def change(self, action: str, settings: str = "") -> None:
        """Set, pause or resume the queue."""
        if not (reply := ask(self._system.port, f"queue {action} {self._name} {settings}".strip())).startswith("ok"):
            raise LoadFailed(reply)

    def submit(self, jobs: int) -> None:
        """Queue so many more runs."""
        pipelined(self._system.port, islice(self._jobs, jobs), 500, b"#r ok")

    def _open_runs(self, *kinds: str) -> int:
        queues = object_of(ask(self._system.port, "queues"))["queues"]
        return sum(queue[kind] for queue in queues if queue["name"] == self._name for kind in kinds)

    def _wait_for(self, most: int, *kinds: str) -> None:
        def has_shrunk() -> bool:
            time.sleep(0.02)
            return self._open_runs(*kinds) <= most

        until("the queue has shrunk", has_shrunk, 300)

    def cpu_per_job(self, jobs: int) -> float:
        """Return the scheduler's milliseconds of CPU to finish a job of a paused queue, and to queue another."""
        scheduler = self._system.nodes["sc1"].pid
        depth, before = self._open_runs("queued"), cpu_seconds(scheduler)
        self.change("resume")
        self._wait_for(depth - jobs, "queued")
        self.change("pause")
        self._wait_for(0, "running")
        finished = depth - self._open_runs("queued")
        self.submit(finished)
        return 1000 * (cpu_seconds(scheduler) - before) / finished

    def job_rate(self, jobs: int) -> float:
        """Return the jobs per second, from the first submission to the last outcome."""
        begun = time.perf_counter()
        self.submit(jobs)
        self._wait_for(0, "queued", "running")
        return jobs / (time.perf_counter() - begun)


def keys(bench: Bench) -> Iterator[Row]:
    """A fair queue beside an ordinary one, and many keys beside few with the same backlog."""
    many, few = bench.backlog, bench.backlog // 100
    jobs = min(bench.scaled(2000), many // 4)
    with durable_system(replicas=1) as system:
        fair, ordinary = KeyedQueue(system, "fair", few), KeyedQueue(system, "ordinary", few, fair=False)
        other = ("an ordinary queue", partial(ordinary.job_rate, jobs), at_least(0.9))
        yield in_turns_row(bench, "keys", "jobs finished in a fair queue", "/s", partial(fair.job_rate, jobs), [other])
        large, small = KeyedQueue(system, "many", many), KeyedQueue(system, "few", few)
        for queue in (large, small):
            queue.change("pause")
            queue.submit(many)
        for what, rate in (("fair", 0.0), ("with a rate", PER_KEY_RATE * 1000 / few)):
            for queue in (large, small):
                queue.change("set", f'{{"per_key_rate": {rate}}}')
            other = (f"{few:,} keys", partial(small.cpu_per_job, jobs), at_most(1.3))
            title = f"CPU per job, {many:,} keys, {what}"
            yield in_turns_row(bench, "keys", title, "ms", partial(large.cpu_per_job, jobs), [other])
