"""The executions of a run. Each has an epoch, and only the reports of the newest one count."""

from __future__ import annotations

from dida.protocols.wire.messages import FIRST, Epoch
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.runs.run_record import RunRecord
from dida.scheduler.runs.runs import Runs

SEAL_EPOCH_OFFSET = 1_000_000
"""How far above the known epochs a sealing epoch is numbered, so that no other scheduler's epoch can exceed it."""


def start_new_epoch(runs: Runs, run: RunRecord, above: Epoch = FIRST, position: int | None = None) -> None:
    """Continue a run as a new execution, from the step at `position` or else from its current step.

    Its epoch is higher than the run's known epoch and than `above`, so it supersedes those executions. Their work from
    that step on does not count.
    """
    if position is None:
        position = run.current.position if run.current is not None else len(run.chain)
    runs.reopen_from(run, position)
    run.epoch = Epoch(max(run.epoch, above).number + 1, runs.incarnation)
    run.continued_epochs = {}


def learn_epoch(runs: Runs, run: RunRecord, epoch: Epoch, position: int) -> None:
    """Note that the execution `epoch` has reached the step at `position`.

    If it is newer than the known one, the work of older executions from that step on does not count.
    """
    if epoch > run.epoch:
        run.epoch = epoch
        runs.reopen_from(run, position)


def seal(runs: Runs, run: RunRecord, reported: Epoch = FIRST) -> Epoch:
    """Return an epoch above all that any scheduler or worker has given the run, to fence the storage to it.

    Successive leaders that verify the same outcome arrive at the same number, so the term decides between them.
    `reported` is the epoch of that outcome. The seal's number tells later schedulers which execution has counted.
    """
    by = f"{run.parent.term:016x}{runs.incarnation}" if run.parent else runs.incarnation
    return Epoch(max(run.epoch, reported).number + SEAL_EPOCH_OFFSET, by)


def on_sealed(runs: Runs, run: RunRecord, epoch: Epoch, now: float, borne_out: bool) -> None:
    """Note that the storage is fenced to the sealing `epoch`.

    Unless the reported outcome has passed verification (`borne_out`), an open run goes on in a new execution.
    """
    run.epoch, run.sealed = epoch, True
    if not borne_out and run.state == GOING_ON:
        start_new_epoch(runs, run)
        run.current_since = now
        run.redispatch_reason = "its outcome came from a superseded execution"


def on_superseded(runs: Runs, id: str, by: Epoch, now: float) -> None:
    """Note that an execution was refused because of the higher epoch `by`.

    If that epoch is news to this scheduler, an open run goes on in a new execution above it.
    """
    run = runs.reported(id)
    if run.state == GOING_ON and run.epoch < by:
        start_new_epoch(runs, run, by)
        run.sealed = False
        run.current_since = now
        run.redispatch_reason = "its execution was superseded by an unknown one"


def on_returned(runs: Runs, id: str, position: int, round: int, now: float, epoch: Epoch = FIRST) -> None:
    """Rewind a run to the step at `position`, after a worker has reported that storage updates were lost."""
    run = runs.reported(id)
    if run.state == GOING_ON and position < len(run.chain) and round >= run.round and epoch >= run.epoch:
        rival = run.epoch.number == epoch.number and run.epoch != epoch
        learn_epoch(runs, run, epoch, position)
        runs.go_back(run, position, round)
        run.current_since = now
        runs.await_confirmation(run, position, now)
        if rival:  # it has superseded the execution that was begun here, and who had it may be gone by now
            start_new_epoch(runs, run)
            run.redispatch_reason = "two executions were begun"
