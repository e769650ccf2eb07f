"""The executions of a run. Each has an epoch, and only the reports of the newest one count."""

from __future__ import annotations

from dida.protocols.wire.messages import FIRST, Epoch
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions

SEAL_EPOCH_OFFSET = 1_000_000
"""How much `seal` adds to a run's highest known epoch, to get above executions that this scheduler does not know."""


def start_new_epoch(
    executions: Executions, run: ExecutionRecord, above: Epoch = FIRST, position: int | None = None
) -> None:
    """Continue a run as a new execution, from the step at `position`. The default is the current step.

    The new epoch is higher than both `run.epoch` and `above`. Whatever older executions have done from that step on is
    discarded.
    """
    if position is None:
        position = run.current.position if run.current is not None else len(run.chain)
    executions.reopen_from(run, position)
    run.epoch = Epoch(max(run.epoch, above).number + 1, executions.incarnation)
    run.continued_epochs = {}


def learn_epoch(executions: Executions, run: ExecutionRecord, epoch: Epoch, position: int) -> None:
    """Note that the execution `epoch` has reached the step at `position`.

    If it is newer than the known one, the work of older executions from that step on does not count.
    """
    if epoch > run.epoch:
        run.epoch = epoch
        executions.reopen_from(run, position)


def seal(executions: Executions, run: ExecutionRecord, reported: Epoch = FIRST) -> Epoch:
    """Return an epoch far above a run's highest known one, for fencing off the run's other executions.

    The storage may still have a higher epoch, if another scheduler has fenced the run in this way too.

    `reported` is the epoch of the outcome that is being verified. The returned number is derived from it, so later
    schedulers can tell which execution counted. Two leaders that verify the same outcome compute the same number, and
    their election terms break the tie.
    """
    by = f"{run.durable_step.term:016x}{executions.incarnation}" if run.durable_step else executions.incarnation
    return Epoch(max(run.epoch, reported).number + SEAL_EPOCH_OFFSET, by)


def on_sealed(executions: Executions, run: ExecutionRecord, epoch: Epoch, now: float, borne_out: bool) -> None:
    """Note that the storage has fenced a run: it now rejects the run's updates from epochs below `epoch`.

    `epoch` came from `seal`. `borne_out` means that the run's reported outcome has passed verification. Otherwise an
    unfinished run continues in a new execution.
    """
    run.epoch, run.sealed = epoch, True
    if not borne_out and run.state == GOING_ON:
        start_new_epoch(executions, run)
        run.current_since = now
        run.redispatch_reason = "its outcome came from a superseded execution"


def on_superseded(executions: Executions, id: str, by: Epoch, now: float) -> None:
    """Note that an execution of a run was refused because a higher epoch, `by`, exists.

    If this scheduler did not know of that epoch, an open run continues in a new execution with a still higher epoch.
    """
    run = executions.reported(id)
    if run.state == GOING_ON and run.epoch < by:
        start_new_epoch(executions, run, by)
        run.sealed = False
        run.current_since = now
        run.redispatch_reason = "its execution was superseded by an unknown one"


def on_returned(executions: Executions, id: str, position: int, round: int, now: float, epoch: Epoch = FIRST) -> None:
    """Rewind a run to the step at `position`, after a worker has reported that storage updates were lost."""
    run = executions.reported(id)
    if run.state == GOING_ON and position < len(run.chain) and round >= run.round and epoch >= run.epoch:
        rival = run.epoch.number == epoch.number and run.epoch != epoch
        learn_epoch(executions, run, epoch, position)
        executions.go_back(run, position, round)
        run.current_since = now
        executions.await_confirmation(run, position, now)
        if rival:  # it has superseded the execution that was begun here, and who had it may be gone by now
            start_new_epoch(executions, run)
            run.redispatch_reason = "two executions were begun"
