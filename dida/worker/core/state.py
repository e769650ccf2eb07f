"""The state that all steps on one worker share."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from attrs import Factory, define
from msgspec.structs import replace

from dida.base.metrics import LONG_BUCKET_BOUNDS, Durations
from dida.errors import SUPERSEDED, DidaError, Unavailable
from dida.protocols.wire.chains import LATE_REPORT_WINDOW, MAX_REPORT_AGE_SECONDS, Adopt, Execute, Superseded
from dida.protocols.wire.flows import TURN_WAIT
from dida.protocols.wire.messages import Epoch, Ok
from dida.worker.core.budget import Budget
from dida.worker.core.deltas import Deltas
from dida.worker.core.effects import Report
from dida.worker.core.leader import KnownLeader
from dida.worker.core.reports import Outcomes
from dida.worker.core.reservation import Reservation
from dida.worker.core.steps import Steps
from dida.worker.core.timing import Timing

MAX_OPERATORS_COUNTED = 100
"""The most (operator, outcome) pairs with their own duration metrics. Further ones are counted under "others"."""
NO_RUN_AHEAD_SECONDS = 30.0
"""The seconds for which an operator is not executed speculatively after it proved too slow or too large for that."""
MAX_SLOW_OPERATORS = 1000
COUNTS = ("executed", "failed", "retried", "went_back", "passed_on", "handed_elsewhere")


@define(eq=False)
class WorkerState:
    """The state shared by the steps of one worker process.

    `incarnation` identifies the process in epochs, and is never reused. `now` is a monotonic clock.
    """

    id: str
    incarnation: str
    now: Callable[[], float]
    outcomes: Outcomes
    timing: Timing = Timing()
    gossip_delay: float = 0.0
    leaving: bool = False
    reservation: Reservation = Factory(Reservation)
    steps: Steps = Factory(Steps)
    deltas: Deltas = Factory(Deltas)
    leader: KnownLeader = Factory(KnownLeader)
    budgets: dict[Budget, Execute] = Factory(dict)
    """The steps that are being executed."""
    handing_on: dict[object, Execute] = Factory(dict)
    """The requests that this worker is handing on, and that no worker has accepted yet."""
    counts: dict[str, int] = Factory(lambda: dict.fromkeys(COUNTS, 0))
    durations: dict[tuple[str, str], Durations] = Factory(dict)
    slow: dict[str, float] = Factory(dict)
    """The operators that proved too slow or too large for speculative execution.

    Each maps to the time at which it may be tried again.
    """

    def on_execute(self, request: Execute, refusal: str = "") -> tuple[Ok, Execute | Report | None]:
        """Handle an `Execute` request. Return the reply, and the step to run or the report to send, if any.

        `refusal`, if set, says why the worker accepts no new steps now. Raises DidaError if the request is refused.
        """
        if request.base:
            request = self.deltas.expand(request)
        if request.durable_step is not None:
            self.leader.check(request)
            if request.ask:  # `dida retry`; the fence stops anything else
                self.steps.revive(request.meta.run)
        if self.steps.cancelled(request.meta.run):
            raise DidaError(SUPERSEDED, f"run {request.meta.run} was cancelled")
        if self.reservation.queues:
            refusal = refusal or self.reservation.refusal_of_step(request)
            request = self.reservation.without_foreign_turn(request)
        refusal = "does not know the step" if request.repeated else refusal
        if refusal and not self.steps.covers(request):
            raise Unavailable(f"{self.id} {refusal}: try another worker")
        if self.steps.begin(request, self.now()):
            return Ok(), request
        by = self.steps.superseding(request)
        return Ok((), {"ended": True} if self.steps.has_ended(request) else {}), superseded(request, by) if by else None

    def on_scheduler(self, scheduler: str) -> Iterator[Report]:
        """Yield the `Adopt` reports that tell a newly connected scheduler about its runs.

        There is one report for each of its runs that this worker is executing or passing on.
        """
        for request, at in list(self.steps.requests()):
            if self.leader.scheduler_of(request) == scheduler:
                yield Report(Adopt(request=request, ago=min(self.now() - at, MAX_REPORT_AGE_SECONDS)), request)
        for request in list(self.handing_on.values()):
            if self.leader.scheduler_of(request) == scheduler:
                yield Report(
                    Adopt(request=request, late=LATE_REPORT_WINDOW), request
                )  # the hand-off may yet be given up

    def ask_to_stop(self, run: str) -> None:
        """Mark the run's steps on this worker as stopping, so that they get no further attempt."""
        for budget, request in self.budgets.items():
            if request.meta.run == run:
                budget.stopping = True

    def anew(self, request: Execute) -> Execute:
        """Return a copy of the request that starts a new execution, with a higher epoch.

        The new execution first fences the older ones.
        """
        return replace(request, epoch=Epoch(request.epoch.number + 1, self.incarnation), ask=True)

    def set_aside(self, operator: str) -> None:
        """Exclude an operator from speculative execution for `NO_RUN_AHEAD_SECONDS`."""
        self.slow = dict(list(self.slow.items())[-MAX_SLOW_OPERATORS:]) | {operator: self.now() + NO_RUN_AHEAD_SECONDS}

    def took(self, operator: str, outcome: str, seconds: float) -> None:
        """Record a step's duration in the metrics.

        If the step was slow and its operator is in `slow`, exclude that operator from speculative execution again. This
        also happens if the earlier exclusion has expired.
        """
        if seconds > TURN_WAIT and operator in self.slow:
            self.set_aside(operator)
        if (operator, outcome) not in self.durations:
            operator = operator if len(self.durations) < MAX_OPERATORS_COUNTED else "others"
            self.durations.setdefault((operator, outcome), Durations(LONG_BUCKET_BOUNDS))
        self.durations[operator, outcome].add(seconds)


def superseded(request: Execute, by: Epoch) -> Report:
    """Return the report that an execution was refused in favor of the epoch `by`.

    The scheduler knows whether that newer execution is still running.
    """
    return Report(Superseded(run=request.meta.run, position=request.next, epoch=request.epoch, by=by), request)
