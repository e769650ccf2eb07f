"""Answers a client that waits for many runs: which of them have ended."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dida.protocols.wire.batches import MAX_OUTPUT, MAX_OUTPUTS
from dida.protocols.wire.runs import DONE, GOING_ON
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.ledger.store.rows import ENDED
from dida.scheduler.runs.run_view import RunView


def ended_among(machine: SchedulerMachine, ids: Iterable[str]) -> dict[str, Any]:
    """Return the members of the reply to `await-runs`. There are none while all the runs are open.

    `ended` has each run's output, or None if only `result` can tell all about it. The same goes for the `unknown` ones.
    """
    ledger = machine.election.state.ledger if machine.election.state.certain else None
    jobs = ledger.jobs.all if ledger else {}
    ended: dict[str, str | None] = {}
    unknown, room = [], MAX_OUTPUTS
    for id in ids:
        if (job := jobs.get(id)) is not None and job.phase not in ENDED:
            continue
        run = machine.runs.shown(id)
        if run is None or run.id != id or (run.durable and not ledger):
            unknown.append(id)
        elif run.state != GOING_ON:
            ended[id] = output = _short_output(run, min(room, MAX_OUTPUT))
            room -= len(output or "")
    return {name: found for name, found in (("ended", ended), ("unknown", unknown)) if found}


def _short_output(run: RunView, limit: int) -> str | None:
    if run.state != DONE or run.call.sensitive or not run.durable or not run.steps:
        return None
    if run.durable.warnings or any(step.warnings for step in run.steps):
        return None
    return output if len(output := run.steps[-1].output) <= limit else None
