"""Decides which of the runs that match the filter of `dida cancel` are really cancelled.

A workflow must see its own cancellation first, or it would mistake a cancelled call for an ordinary error. So a
workflow cancels its own calls, unless it does not react in time.

Compensations are spared. Other cleanup runs, such as failure hooks, are spared unless the filter names a task or a key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import dropwhile

from attrs import Factory, define

from dida.client.results import RunInfo, RunStatus
from dida.console.tables import counted
from dida.protocols.wire.runs import COMPENSATION, EPILOGUE, GOING_ON

Status = RunInfo | RunStatus


@define
class CancellationPlan:
    """What `dida cancel` will do with each matching run. `--dry-run` only shows this plan."""

    runs: list[RunInfo] = Factory(list)
    """The runs to cancel."""
    spared: Counter[str] = Factory(Counter)
    """Counts the matching runs that are not cancelled because they clean up after other runs.

    The key is the kind of cleanup: COMPENSATION or EPILOGUE.
    """
    continuing: set[str] = Factory(set)
    """The ids of the outermost workflows that keep running although one of their calls is cancelled."""
    skipped: dict[str, list[str]] = Factory(dict)
    """The matching calls that are left for their workflows to cancel.

    Each id maps to the call's ancestors, from the cancelled workflow down to the call's parent.
    """

    def stranded(self, calls: Iterable[str], status_of: Callable[[str], Status]) -> list[str]:
        """Return the runs to cancel directly, because the workflow that should cancel them has not reacted yet.

        `calls` are keys of `skipped`. A call is returned if a workflow above it has not yet seen its own cancellation.
        Any workflows between the two are listed before the call, so that they are cancelled first.
        """
        runs = []
        for call in calls:
            path = self.skipped[call]
            for place, workflow in enumerate(path):
                status = status_of(workflow)
                if status.cancel_pending:
                    runs += [*path[place + 1 :], call]
                if status.phase != "compensating":  # only then has it passed the cancellation on
                    break
        return list(dict.fromkeys(runs))

    def warnings(self) -> list[str]:
        """Return warnings about spared runs, and about workflows that keep running without their calls."""
        lines = []
        if count := self.spared[EPILOGUE]:
            lines.append(
                f"spared {counted(count, 'run')} of a failure hook or of a Celery task's ending:"
                " to cancel such runs too, name them with --task"
            )
        if count := self.spared[COMPENSATION]:
            lines.append(f"spared {counted(count, 'run')} of a compensation, which cannot be cancelled")
        if self.continuing:
            lines.append(
                f"the filter matches only the calls of {counted(len(self.continuing), 'workflow')}, such as"
                f" {min(self.continuing)}: a workflow goes on, and gets an error from its cancelled call"
            )
        return lines


def plan_cancellation(
    matches: Sequence[RunInfo], status_of: Callable[[str], Status], are_named: bool
) -> CancellationPlan:
    """Decide whether to cancel each matching run, spare it, or let its workflow cancel it.

    `are_named` is True if the user's filter names a task or a key. `status_of` looks up a workflow that is not in
    `matches`. It returns an empty status if the workflow no longer exists.
    """
    known: dict[str, Status] = {run.run: run for run in matches}
    matching = set(known)

    def workflows_above(run: Status) -> Iterator[str]:
        while parent := run.parent:
            yield parent
            if parent not in known:
                known[parent] = status_of(parent)
            run = known[parent]

    plan = CancellationPlan()
    for run in matches:
        purpose = run.purpose or ""
        if purpose == COMPENSATION or (purpose == EPILOGUE and not are_named):
            plan.spared[purpose] += 1
        elif matching.isdisjoint(workflows_above(run)):
            plan.runs.append(run)
            open_workflows = [id for id in workflows_above(run) if known[id].state == GOING_ON]
            plan.continuing.update(open_workflows[-1:])
        else:
            outermost_first = reversed(list(workflows_above(run)))
            plan.skipped[run.run] = list(dropwhile(lambda id: id not in matching, outermost_first))
    return plan
