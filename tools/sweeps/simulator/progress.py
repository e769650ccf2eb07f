"""The check that no queue starves: a queue with a due run is passed over only a few times for each other queue.

It covers the slots that queues share: those with a label, and those in a process pool.

It reads the committed rows, never the leader's memory. `tools.sweeps.simulator.audit` checks the order within a queue,
so together they bound the wait of a due run in a queue without limits, counted in the slots that others get.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from dida.scheduler.ledger.store.rows import QUEUED, RUNNING, Job, Queue
from tools.sweeps.simulator.needs import THREADS, Place, place_for

MAX_PASSES = 3
"""The most labelled or pooled slots that one queue may get while another queue waits for the same kind of slot.

The fair share is one slot, and the margin covers two cases. The waiting run may be queued behind a run that needs
another kind of slot. Or a chain may reuse its slot for its next step before the leader notices the waiting run.
"""


class Progress:
    """Raises AssertionError if a queue with a due run is passed over too often."""

    def __init__(self) -> None:
        self._term = 0
        self._passes: dict[tuple[str, Place], Counter[str]] = {}
        """For each waiting queue and kind of slot, how many such slots each other queue has got meanwhile."""

    def on_commit(
        self,
        term: int,
        before: Mapping[str, Job],
        changed: Mapping[str, Job],
        queues: Mapping[str, Queue],
    ) -> None:
        """Count the worker slots that a batch assigns, and check that no waiting queue is passed over too often.

        `before` has all jobs before the batch, and `changed` those in it.
        """
        if term != self._term:  # the order of turns is not stored, so a new leader begins a new round
            self._term = term
            self._passes.clear()
        given = [job for job in changed.values() if _gets_place(before.get(job.id), job)]
        if not given:
            return
        served = {(job.queue, _place(job)) for job in given}
        busy = Counter(job.queue for job in _running([*before.values(), *changed.values()]))
        waiting = {
            (job.queue, _place(job)): job
            for job in before.values()
            if job.id not in changed and _is_due(job) and _has_slot(queues.get(job.queue), busy[job.queue])
        }
        self._passes = {line: self._passes.get(line, Counter()) for line in waiting if line not in served}
        for (queue, place), passes in self._passes.items():
            if not (
                place.labels or place.is_process
            ):  # each queue has its own slots for these, so none takes them from another
                continue
            for job in given:
                if _place(job) == place:
                    passes[job.queue] += 1
                    assert passes[job.queue] <= MAX_PASSES, (
                        f"{waiting[queue, place].id} in queue {queue} was passed over"
                        f" {passes[job.queue]} times for queue {job.queue}"
                    )


def _place(job: Job) -> Place:
    return place_for(job.operator, job.queue)


def _gets_place(old: Job | None, job: Job) -> bool:
    if job.phase != RUNNING or job.settling:  # settling a step starts no new work, so it does not wait
        return False
    return old is None or old.phase != RUNNING or len(job.steps) > len(old.steps)


def _running(jobs: Iterable[Job]) -> Iterable[Job]:
    return {job.id: job for job in jobs if job.phase == RUNNING}.values()


def _is_due(job: Job) -> bool:
    """Return True for a queued run that has no start time and need not wait for a preceding run."""
    return job.phase == QUEUED and not (job.not_before or job.serial)


def _has_slot(queue: Queue | None, running: int) -> bool:
    """Return True if no limit can delay the runs of a queue that has `running` active runs.

    This assumes the worst case, in which only one worker is reachable.
    """
    if queue is not None and (queue.paused or queue.rate or queue.per_key or queue.per_key_rate or queue.concurrency):
        return False
    return running < THREADS
