"""Where the retry of a durable step goes. Nothing here is stored.

A worker whose tasks fail at once is always the least active, so it would attract the retries too. Instead, **a retry
prefers the machine, and then the worker, where its step has failed least,** among the workers with a free place.

It waits a while only rather than use a *suspect* worker: one on which several runs of that operator have failed in a
row, while another worker has executed it with success. A waiting retry keeps its slot, which is what stops the suspect
from using up a backlog. That leaves capacity idle, so weaker evidence must cause no wait. No worker is ever expelled,
since bad input would expel good ones.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from math import inf

from attrs import Factory, define

from dida.scheduler.executions.fleet import Places

MAX_WAIT_SECONDS = 30.0
"""The most seconds that a retry waits for a better worker."""
SUSPECT_RUNS = 5
"""A worker can be suspect only after this many different runs of one operator have failed there in a row."""
RECENT_SUCCESS_SECONDS = 30.0
"""A worker is suspect only if the operator has succeeded on another worker within this many seconds."""
MAX_STEPS = 100_000
"""The most steps whose failures are remembered. Beyond that, the oldest are forgotten."""


@define
class StepFailures:
    """Where the current step of one run has failed."""

    by_worker: Counter[str] = Factory(Counter)
    by_machine: Counter[str] = Factory(Counter)
    expires: bool = False
    """True if the next attempt must begin by some time."""


@define
class Outcomes:
    """How the latest attempts at one operator have ended on one worker."""

    succeeded_at: float = -inf
    failing_since: float = inf
    failed_runs: set[str] = Factory(set)
    """Up to `SUSPECT_RUNS` of the runs that have failed since the last success."""


class RetryPlaces:
    """Remembers where steps have failed, and chooses the workers for their retries."""

    def __init__(self) -> None:
        self._steps: OrderedDict[str, StepFailures] = OrderedDict()
        self._outcomes: dict[str, dict[str, Outcomes]] = {}
        """By worker and operator."""

    def on_success(self, run: str, operator: str, worker: str, now: float) -> None:
        self._steps.pop(run, None)
        by_operator = self._outcomes.setdefault(worker, {})
        if (outcomes := by_operator.get(operator)) is None or outcomes.failed_runs:
            by_operator[operator] = Outcomes(now)
        else:
            outcomes.succeeded_at = now

    def on_failure(self, run: str, operator: str, worker: str, now: float) -> None:
        """Note that an attempt has failed, whether or not it will be retried."""
        outcomes = self._outcomes.setdefault(worker, {}).setdefault(operator, Outcomes())
        outcomes.failing_since = min(outcomes.failing_since, now)
        if len(outcomes.failed_runs) < SUSPECT_RUNS:
            outcomes.failed_runs.add(run)

    def on_retry(self, run: str, worker: str, machine: str, total: int, expires: bool) -> None:
        """Note that a step that has failed will be retried.

        `total` counts all failures of the step, including those that a worker has retried by itself.
        """
        step = self._steps.setdefault(run, StepFailures())
        new = max(1, total - step.by_worker.total())
        step.by_worker[worker] += new
        step.by_machine[machine] += new
        step.expires = expires
        if len(self._steps) > MAX_STEPS:
            self._steps.popitem(last=False)

    def forget(self, run: str) -> None:
        """Note that a run's step has failed for good."""
        self._steps.pop(run, None)

    def keep_only(self, workers: Collection[str]) -> None:
        """Forget the workers that are gone."""
        for worker in [each for each in self._outcomes if each not in workers]:
            del self._outcomes[worker]

    def has_failed(self, run: str) -> bool:
        """Return True if a run's current step has failed before."""
        return run in self._steps

    def suspects(self, operator: str, able: Places, now: float) -> set[str]:
        """Return the suspect workers. One that has since failed several runs itself is no evidence against another."""
        known = {worker: each for worker in able if (each := self._outcomes.get(worker, {}).get(operator))}
        failing = {worker for worker, each in known.items() if len(each.failed_runs) >= SUSPECT_RUNS}
        success = max((each.succeeded_at for worker, each in known.items() if worker not in failing), default=-inf)
        if now >= success + RECENT_SUCCESS_SECONDS:
            return set()
        return {worker for worker in failing if known[worker].failing_since <= success}

    def choose(
        self, run: str, able: Places, suspects: Collection[str], is_free: Callable[[str], bool], may_wait: bool
    ) -> Places | None:
        """Return the best of the workers that are able to execute a retry, or None if it should wait."""
        step = self._steps.get(run)
        if step is None or len(able) < 2:
            return able

        trusted = [worker for worker in able if worker not in suspects]
        candidates = list(filter(is_free, trusted))
        if not candidates and suspects and may_wait and not step.expires:
            return None
        candidates = candidates or list(filter(is_free, suspects)) or trusted

        def rank(worker: str) -> tuple[int, int]:
            return step.by_machine[able[worker][0]], step.by_worker[worker]

        best = min(map(rank, candidates))
        return {worker: place for worker, place in able.items() if worker in candidates and rank(worker) == best}
