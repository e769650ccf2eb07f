"""The checks of fair queues, and of the rates of keys and operators. They scan all committed runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from dida.scheduler.ledger.store.rows import QUEUED, RUNNING, Job, Queue
from tools.sweeps.simulator.needs import OPERATOR_RATES


class Sharing:
    """Raises AssertionError if runs start faster than a rate limit allows, or out of order in a fair queue."""

    def __init__(self) -> None:
        self._term = 0
        self._last_starts: dict[str, float] = {}
        self._passes: dict[tuple[str, int, str], Counter[str]] = {}
        """For each queue, priority and waiting key, how many runs each other key has started meanwhile."""

    def on_commit(
        self,
        term: int,
        proposed: float,
        before: Mapping[str, Job],
        changed: Mapping[str, Job],
        queues: Mapping[str, Queue],
    ) -> None:
        """Check the runs that a batch starts. `before` has all jobs before the batch, and `changed` those in it."""
        if term != self._term:  # the turns are not stored, so a new leader begins a new round
            self._term = term
            self._passes.clear()
        started = [job for job in changed.values() if _starts(before.get(job.id), job)]
        for job in started:
            self._check_rate(job.operator, OPERATOR_RATES.get(job.operator, 0.0), proposed)
            if job.queue_key and job.queue in queues:
                self._check_rate(f"key {job.queue_key} in {job.queue}", queues[job.queue].per_key_rate, proposed)
        fair = {name for name, queue in queues.items() if queue.fair}
        waiting = [job for job in before.values() if job.queue in fair and job.phase == QUEUED]
        waiting = [job for job in waiting if job.id not in changed]
        served = [job for job in changed.values() if job.queue in fair and _leaves_queue(before.get(job.id), job)]
        self._check_own_order(served, waiting)
        self._check_turns(served, [job for job in waiting if not queues[job.queue].per_key_rate])

    def _check_rate(self, name: str, rate: float, now: float) -> None:
        if rate:
            seconds = now - self._last_starts.get(name, float("-inf"))
            assert seconds > 0.999 / rate, f"{name} has started twice within {seconds:.3f} s"
            self._last_starts[name] = now

    def _check_own_order(self, served: list[Job], waiting: list[Job]) -> None:
        for job in served:
            for other in waiting:
                if (other.queue, other.queue_key, other.operator) == (job.queue, job.queue_key, job.operator):
                    assert (-job.priority, job.number) < (-other.priority, other.number), (
                        f"{job.id} overtook {other.id}, which has the same key"
                    )

    def _check_turns(self, served: list[Job], waiting: list[Job]) -> None:
        """Check that a fair queue serves its keys in rotation.

        While one key waits, no other key may start two runs of the same priority, or any run of a lower priority. In a
        fair queue without a rate limit, all runs need the same kind of slot, so only the rotation decides their order.
        """
        passed_over = set(map(_group, waiting)) - set(map(_group, served))
        self._passes = {group: self._passes.get(group, Counter()) for group in passed_over}
        for (queue, priority, key), passes in self._passes.items():
            for job in served:
                if job.queue != queue:
                    continue
                assert job.priority >= priority, f"{job.id} overtook a run of key {key!r} with a higher priority"
                passes[job.queue_key] += job.priority == priority
                assert passes[job.queue_key] <= 1, f"key {job.queue_key!r} had two turns in {queue} before {key!r}"


def _group(job: Job) -> tuple[str, int, str]:
    return job.queue, job.priority, job.queue_key


def _starts(old: Job | None, job: Job) -> bool:
    """Return True if a job starts running in the change from `old` to `job`.

    A retry that has waited in the ledger counts as a start too.
    """
    return job.phase == RUNNING and not job.settling and (old is None or old.phase != RUNNING)


def _leaves_queue(old: Job | None, job: Job) -> bool:
    """Return True if a job starts for the first time in the change from `old` to `job`.

    The start counts even if the same batch also revokes the job.
    """
    return bool(job.began) and (old is None or not old.began)
