"""Where the retry of a durable step goes. Nothing here is stored.

A worker whose tasks fail at once is always the least active, so it would attract the retries too. Instead, **a retry
prefers the machine, and then the worker, where its step has failed least.** It also waits a while rather than use a
*failing* worker, whose latest attempt at that operator has failed.

It waits only for a worker that is not failing, and that has been sent work lately. Without that condition, it would
hold up healthy systems. For the same reason, a step does not wait after its first failure if the attempt before it on
that worker has succeeded. No worker is ever expelled, since bad input would expel good ones.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from math import inf

from attrs import Factory, define

from dida.scheduler.runs.catalog import Places

MAX_WAIT_SECONDS = 30.0
"""The most seconds that a retry waits for a better worker."""
RECENT_WORK_SECONDS = 30.0
"""A retry waits for a better worker only if that worker was sent work within this many seconds.

Otherwise the worker is assumed to be busy with long tasks.
"""
MAX_STEPS = 100_000
"""The most steps whose failures are remembered. Beyond that, the oldest are forgotten."""


@define
class StepFailures:
    """Where the current step of one run has failed."""

    by_worker: Counter[str] = Factory(Counter)
    by_machine: Counter[str] = Factory(Counter)
    may_wait: bool = True
    """False if the next attempt must begin by some deadline, or if a single failure is all the evidence."""


class RetryPlaces:
    """Remembers where steps have failed, and chooses the workers for their retries."""

    def __init__(self) -> None:
        self._steps: OrderedDict[str, StepFailures] = OrderedDict()
        self._failing: dict[str, set[str]] = {}
        """For each worker, the operators whose latest attempt there has failed."""
        self._sent_at: dict[str, float] = {}

    def on_sent(self, worker: str, now: float) -> None:
        self._sent_at[worker] = now

    def on_success(self, run: str, operator: str, worker: str) -> None:
        self._steps.pop(run, None)
        if worker in self._failing:
            self._failing[worker].discard(operator)

    def on_last_failure(self, run: str, operator: str, worker: str) -> None:
        self._steps.pop(run, None)
        self._failing.setdefault(worker, set()).add(operator)

    def on_retry(self, run: str, operator: str, worker: str, machine: str, total: int, expires: bool) -> None:
        """Note that a step has failed and will be retried.

        `total` counts all failures of the step, including those that a worker has retried by itself.
        """
        was_failing = operator in self._failing.get(worker, ())
        self._failing.setdefault(worker, set()).add(operator)
        step = self._steps.setdefault(run, StepFailures())
        new = max(1, total - step.by_worker.total())
        step.by_worker[worker] += new
        step.by_machine[machine] += new
        step.may_wait = not expires and (was_failing or step.by_worker.total() > 1)
        if len(self._steps) > MAX_STEPS:
            self._steps.popitem(last=False)

    def keep_only(self, workers: Collection[str]) -> None:
        """Forget the workers that are gone."""
        for known in (self._failing, self._sent_at):
            for worker in [each for each in known if each not in workers]:
                del known[worker]

    def has_failed(self, run: str) -> bool:
        """Return True if a run's current step has failed before."""
        return run in self._steps

    def choose(
        self, run: str, operator: str, able: Places, is_free: Callable[[str], bool], waits_until: float, now: float
    ) -> Places | None:
        """Return the best of the workers that are able to execute a retry, or None if it should wait."""
        step = self._steps.get(run)
        if step is None or len(able) < 2:
            return able

        good = [worker for worker in able if operator not in self._failing.get(worker, ())]
        may_wait = now < waits_until and step.may_wait
        if may_wait and any(now < self._sent_at.get(worker, -inf) + RECENT_WORK_SECONDS for worker in good):
            candidates = list(filter(is_free, good))
        else:
            candidates = list(filter(is_free, able)) or list(able)
        if not candidates:
            return None

        def rank(worker: str) -> tuple[int, int, bool]:
            return step.by_machine[able[worker][0]], step.by_worker[worker], worker not in good

        best = min(map(rank, candidates))
        return {worker: able[worker] for worker in candidates if rank(worker) == best}
