"""Counts the steps that need a label or a pool, so that no more of them start than the workers have room for.

The others stay in their queue without a slot. Nothing here is stored.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import NamedTuple

from dida.ledger.effects import LedgerEnvironment
from dida.ledger.rows import Job

LOOKAHEAD = 0.1
"""The seconds of quick pool steps that are committed in advance, so that no process has to wait for a commit."""
MAX_AHEAD = 1000
"""The most steps that this can be."""
PLENTY = 6
"""The number of committed steps for each process from which a pool counts as far ahead."""


class Need(NamedTuple):
    """What a step needs of its worker, other than any thread."""

    label: str
    pool: bool


_ANY_POOL = Need("", True)


class LabelledSteps:
    """`code` returns the current deployment, which a run gets when it starts."""

    def __init__(self, environment: LedgerEnvironment, code: Callable[[], str]) -> None:
        self._environment = environment
        self._code = code
        self._running: dict[Job, Need] = {}
        self._counts: Counter[Need] = Counter()
        self._pool_ends: dict[str, deque[float]] = {}
        """For each label, the times at which its latest pool steps have ended."""

    def label_of(self, job: Job) -> str:
        """Return the label that a run's current step needs, if any."""
        need = self._need_of(job)
        return need.label if need else ""

    def _need_of(self, job: Job) -> Need | None:
        if not (self._environment.catalog.has_labels or self._environment.catalog.has_pools):
            return None
        catalog = self._environment.catalog.of(self._code() if job.code is None else job.code)
        operator = job.operator
        label = catalog.label_of(operator)
        is_pooled = catalog.is_pooled(operator)
        return Need(label, is_pooled) if label or is_pooled else None

    def free(self, need: Need) -> int:
        """Return how many more steps with that need may start."""
        threads = self._environment.labelled_threads(need.label)
        if not need.pool:
            return threads - self._counts[need]
        ends = self._pool_ends.get(need.label, deque())
        since = self._environment.now() - LOOKAHEAD
        while ends and ends[0] < since:
            ends.popleft()
        quick = min(len(ends), threads - 1)  # other steps of the queue must still get a slot
        return max(self._environment.processes(need.label), quick) - self._counts[need]

    @property
    def is_far_ahead(self) -> bool:
        """True if the pools have so many committed steps that the next commit need not hurry."""
        count = self._counts.get(_ANY_POOL, 0)
        return count > PLENTY and count > PLENTY * self._environment.processes("")

    def lacking(self, job: Job) -> Need | None:
        """Return what a run's current step needs, if there is no room for it."""
        need = self._need_of(job)
        return need if need and self.free(need) <= 0 else None

    def on_launch(self, job: Job) -> None:
        """Count a run's current step."""
        self.on_end(job)
        need = self._need_of(job)
        if need:
            self._running[job] = need
            self._counts[need] += 1

    def on_end(self, job: Job) -> None:
        """Stop counting a run's step."""
        if job in self._running:
            need = self._running.pop(job)
            self._counts[need] -= 1
            if need.pool:
                self._pool_ends.setdefault(need.label, deque(maxlen=MAX_AHEAD)).append(self._environment.now())

    def obstacle(self, need: Need) -> str:
        """Return in words what a step with that need waits for."""
        worker = f"a worker with the label {need.label}" if need.label else "a worker"
        if not self._environment.labelled_threads(need.label):
            return worker
        return f"a free {'process' if need.pool else 'thread'} of {worker}"
