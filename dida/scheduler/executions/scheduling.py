"""The scheduling policies, which choose the worker that executes an operator.

A policy counts, for each worker, the assignments that are not yet confirmed, and how many of them are being executed
(one of each run). The route of a whole chain is assigned at once, as a plan, and each assignment counts from then on.
When a step is due, a policy may replace its planned worker with a less busy one (`on_due`). The caller passes the
reachable workers. A lost worker's assignments count until they are moved to other workers, or their runs end.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import count
from operator import attrgetter

from msgspec import Struct

from dida.errors import Unavailable

MAX_NAMED = 10
"""The most workers whose loads are listed in the reason for a choice."""


class Load(Struct, order=True, kw_only=True, gc=False):
    """The assignment counts of one worker. Loads are ordered, with the least busy worker first."""

    executing: int = 0
    """How many runs have their current step on this worker."""
    active: int = 0
    """How many steps are assigned to this worker and not known to have finished, including executing ones."""
    last: int = 0
    """When the policy last chose this worker, as a count of its assignments to all workers."""
    number: int
    """The worker's sequence number, in the order in which workers joined."""
    worker: str
    assigned: int = 0
    """The total number of assignments that the worker has had."""


class LeastActive:
    """The policy that gives a step to the worker that is executing the fewest steps.

    Ties go to the worker with the fewest planned steps, and then to the least recently chosen one. A step that cannot
    start yet is planned for the worker with the fewest unfinished steps.
    """

    name = "least-active"
    due_anew = True
    """True if a step's worker is chosen again when the step is ready to start, so that the plan may change."""

    def __init__(self) -> None:
        self.loads: dict[str, Load] = {}
        self._count = 0
        self._numbers = count()

    def on_worker(self, worker: str) -> None:
        """Add a worker."""
        if worker not in self.loads:
            self.loads[worker] = Load(number=next(self._numbers), worker=worker)

    def on_gone(self, worker: str) -> None:
        """Remove a worker, and forget its assignments."""
        self.loads.pop(worker, None)

    def on_assign(self, reachable: Collection[str], due: bool = True, before: str = "") -> str:
        """Choose and return the worker for a step. Raises Unavailable if there is no worker.

        `due` is True if the step is to start now, and False if it is only being planned. `before` is the planned worker
        of the previous step.
        """
        load = self._choose(self._loads_of(reachable), due)
        if load is None:
            raise Unavailable("no worker can be reached")
        self._give(load)
        return load.worker

    def on_due(self, planned: str, reachable: Collection[str], before: str = "") -> str:
        """Choose the worker for a step that is now ready to start.

        The step moves if its `planned` worker is unreachable or another is less busy. It never moves if `due_anew` is
        False. `before` is the worker that executed the previous step.
        """
        plan = self.loads.get(planned)
        if plan is None or not self.due_anew:
            return planned
        load = self._choose((each for each in self._loads_of(reachable) if each is not plan), due=True)
        if load is None or (planned in reachable and self._keeps_planned_worker(plan, load)):
            return planned
        self._replan(plan, load)
        return load.worker

    def _keeps_planned_worker(self, plan: Load, other: Load) -> bool:
        """Return True if a step should stay with its planned worker, whose load is `plan`, and not move to `other`."""
        return (other.executing, other.active) >= (plan.executing, plan.active - 1)

    def _replan(self, plan: Load, load: Load) -> None:
        plan.active -= 1
        plan.assigned -= 1
        self._give(load)

    def on_moved(self, before: str, now: str) -> None:
        """Record that a run is now executing on the worker `now` instead of `before`. Either id may be empty."""
        for worker, change in ((before, -1), (now, 1)):
            if worker in self.loads:
                self.loads[worker].executing += change

    def on_confirm(self, worker: str) -> None:
        """Remove one step from a worker's load, because the step has ended or was taken from that worker."""
        load = self.loads.get(worker)
        if load is not None and load.active:
            load.active -= 1

    def on_move(self, worker: str) -> None:
        """Add one step to a worker's load, when the policy itself did not choose that worker.

        An unknown worker is added first.
        """
        self.on_worker(worker)
        load = self.loads[worker]
        load.active += 1
        load.assigned += 1

    def reason(self, chosen: str, workers: Collection[str], due: bool = True) -> str:
        """Return a text that explains the choice of a worker by listing the workers' loads.

        With more than `MAX_NAMED` workers, it lists only the load of `chosen`.
        """
        named = workers if len(workers) <= MAX_NAMED else (chosen,)
        loads = self._loads_of(named)
        counts = sorted([(it.executing if due else it.active - (it.worker == chosen), it.worker) for it in loads])
        rest = "" if named is workers else f" and {len(workers) - 1} more"
        return f"{self.name}: " + ", ".join([f"{worker} {steps}" for steps, worker in counts]) + rest

    def _loads_of(self, workers: Iterable[str]) -> Iterator[Load]:
        return filter(None, map(self.loads.get, workers))

    def _give(self, load: Load) -> None:
        self._count += 1
        load.active += 1
        load.assigned += 1
        load.last = self._count

    def _choose(self, candidates: Iterable[Load], due: bool) -> Load | None:
        if due:
            return min(candidates, default=None)
        return min(candidates, key=attrgetter("active", "last", "number"), default=None)


class RoundRobin(LeastActive):
    """The policy that chooses each worker in rotation, whatever its load."""

    name = "round-robin"
    due_anew = False

    def _choose(self, candidates: Iterable[Load], due: bool) -> Load | None:
        return min(candidates, key=attrgetter("last", "number"), default=None)


class Affinity(LeastActive):
    """The policy that chooses the previous step's worker, unless another is executing fewer steps.

    A whole chain is planned for one worker, as far as that worker has the operators.
    """

    name = "affinity"

    def on_assign(self, reachable: Collection[str], due: bool = True, before: str = "") -> str:
        if due or before not in reachable or before not in self.loads:
            return super().on_assign(reachable, due)
        self._give(self.loads[before])
        return before

    def on_due(self, planned: str, reachable: Collection[str], before: str = "") -> str:
        if before != planned and before in reachable and before in self.loads and planned in self.loads:
            self._replan(self.loads[planned], self.loads[before])
            planned = before
        return super().on_due(planned, reachable)

    def _keeps_planned_worker(self, plan: Load, other: Load) -> bool:
        return other.executing >= plan.executing


POLICIES = {policy.name: policy for policy in (LeastActive, RoundRobin, Affinity)}
"""The policy classes, by the name that selects them in the scheduler's options."""
