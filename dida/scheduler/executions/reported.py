"""Applies the reports of workers to the table of executions."""

from __future__ import annotations

from msgspec.structs import replace

from dida.protocols.wire.chains import (
    Adopt,
    Completed,
    Defaults,
    Ended,
    Failed,
    Holding,
    Reassign,
    Returned,
    Superseded,
)
from dida.protocols.wire.failed_attempts import FailedAttempts, joined
from dida.protocols.wire.messages import FIRST, Epoch, Ok, Request
from dida.protocols.wire.records import Assignment
from dida.protocols.wire.runs import FAILED, GOING_ON
from dida.scheduler.executions import adoption, endings, epochs, placement
from dida.scheduler.executions.execution_record import Carried, ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.fleet import Places

MAX_PRINTED_CHARACTERS = 256 * 1024
"""The most characters of printed output that are stored for one run."""


def on_report(executions: Executions, it: Request, workers: Places, now: float) -> Ok:
    """Apply a worker's report about an unfinished run, and return the reply. `workers` are the reachable workers."""
    match it:
        case Completed():
            on_printed(executions, it.run, it.position, it.printed)
            if it.left:
                executions[it.run].extend(it.left - it.ago, now)
            if it.failed_attempts:
                _note_attempts(executions[it.run], it.failed_attempts)
            choice = workers if it.choose else None
            step = on_completed(
                executions,
                it.run,
                it.position,
                now,
                it.ms,
                it.step,
                it.round,
                choice,
                it.epoch,
                Carried.from_message(it),
                it.ago,
            )
            if step is not None:
                return Ok((step.worker, step.host, str(step.port)))
        case Reassign():
            step = placement.reassign(
                executions, it.run, it.position, it.avoid, workers, now, it.round, it.epoch, it.sure
            )
            return Ok((step.worker, step.host, str(step.port), str(step.attempt)), {"epoch": executions[it.run].epoch})
        case Holding():
            for id, position, done, total in it.progress:
                if id in executions:
                    executions[id].reported_progress = position, done, total
            for id, position, attempt, error in it.retries:
                if id in executions and (run := executions[id]).last_retry != (position, attempt, error):
                    run.last_retry, run.failures = (position, attempt, error), it.failures.get(id, 0)
                    run.next_attempt = it.next_attempts.get(id, 0.0)
                    _note_attempts(run, it.failed_attempts.get(id, ()))
                    executions.changed.note(run.durable_step.run if run.durable_step else id)
            _note_lingering(executions, it)
            if executions.catalog.declared.has_pools:
                _note_pauses(executions, it)
            return Ok(tuple(held[0] for held in it.steps if not on_holding(executions, it.worker, *held, now)))
        case Defaults():
            return Ok((executions.reported(it.run).defaults.setdefault(it.position, it.text),))
        case Returned():
            epochs.on_returned(executions, it.run, it.position, it.round, now, it.epoch)
        case Superseded():
            epochs.on_superseded(executions, it.run, it.by, now)
        case Adopt():
            adoption.adopt(executions, it.request, now, it.ago, it.late)
    return Ok()


def _note_attempts(run: ExecutionRecord, attempts: FailedAttempts) -> None:
    if run.state == GOING_ON:
        run.failed_attempts = joined(run.failed_attempts, attempts)


def _note_lingering(executions: Executions, report: Holding) -> None:
    for id, _, _ in report.steps:
        run = executions.of_jobs.get(id)
        if run is None:
            continue
        lingering = run.current if id in report.lingering else None
        if lingering is not run.lingering:
            run.lingering = lingering
            executions.changed.note(run.public_id)


def _note_pauses(executions: Executions, report: Holding) -> None:
    """Update the use of pool processes for the steps that a worker is retrying.

    A step's process counts as free while the step waits for its next attempt, and as taken afterwards.
    """
    paused = set(report.paused)
    for id, *_ in report.retries:
        run = executions.get(id)
        if run is not None and run.active_worker == report.worker and run not in executions.pools.waiting:
            executions.pools.note(run, None if id in paused else run.current)


def on_outcome(executions: Executions, it: Ended | Failed, epoch: Epoch, now: float) -> ExecutionRecord | None:
    """End a run with the success or failure that a worker has reported, and return the run.

    The report is treated as coming from the execution `epoch`. Return None if it does not end the run, for example
    because that execution was superseded.
    """
    if it.failed_attempts:
        _note_attempts(executions.reported(it.run), it.failed_attempts)
    if isinstance(it, Ended):
        on_printed(executions, it.run, len(it.chain) - 1, it.printed)
        record = executions[it.run]
        record.stopped, record.flow_commands, record.ended_in, record.result = it.stop, it.turned, it.epoch, it.result
        return endings.on_ended(executions, it.run, it.chain, it.after, now, it.ago, epoch)
    on_printed(executions, it.run, it.position, it.printed)
    run = endings.on_failure_report(executions, it, epoch, now)
    if run is not None:
        before = it.chain[-1].mark.updates if it.chain else 0
        run.unresumable, run.awaited = it.unresumable, it.awaited
        run.untouched = epoch == FIRST and it.settled and it.mark.updates == before
        if it.postponement is not None:
            run.postponement = it.postponement
            run.next_attempt_at = now - it.ago + it.postponement.seconds
    return run


def on_completed(
    executions: Executions,
    id: str,
    position: int,
    now: float,
    ms: float = 0.0,
    step: Assignment | None = None,
    round: int = 0,
    workers: Places | None = None,
    epoch: Epoch = FIRST,
    carried: Carried = Carried(),  # noqa: B008 - it is immutable
    ago: float = 0.0,
) -> Assignment | None:
    """Note that a worker has executed the step at `position`.

    A report does not advance the run if it is repeated, or if its work was superseded. If `workers` is given, the next
    step's worker may be chosen again. Return that step if its worker has changed.

    `ago` is the age of the report in seconds. If the report is old, the next step's worker may have died before this
    scheduler started.
    """
    run = executions.reported(id)
    late = epoch < run.epoch and position >= run.continued_epochs.get(epoch, -1)
    if run.state != GOING_ON or position >= len(run.chain) or round < run.round or late:
        return None

    older = epoch < run.epoch  # the run has been sent anew behind this step, or will be
    epochs.learn_epoch(executions, run, epoch, position)
    run.carried[position] = carried
    run.keep_values(carried.known)
    if (before := run.carried.get(position - 1)) and before.known:  # if it goes back, it reads by versions
        run.carried[position - 1] = before._replace(known=())
    if round > run.round:
        executions.go_back(run, position, round)
    if position in run.confirmed:
        return None

    done = step if step is not None else replace(run.chain[position], ms=ms)
    executions.confirm(run, position)
    run.chain[position] = done if done.position == position else replace(done, position=position)
    run.handled_loss_at = 0.0
    if not older:
        executions.confirm_arrival(run, position)
        if run.adopted and not executions.is_fresh(ago, now):
            executions.await_confirmation(run, position + 1, now)
    run.redispatch_reason = run.redispatch_reason if older else ""
    executions.policy.on_moved(run.active_worker, "")
    run.active_worker = ""

    new = None
    due = run.current
    if due is None or due.position == position + 1:  # else it was handed on before, if at all
        run.current_since = max(run.current_since, now - ago)
        new = (
            placement.choose_again(executions, run, due, workers) if due is not None and workers and not older else None
        )
    executions.note_change(run, new or due)
    return new


def on_holding(executions: Executions, worker: str, id: str, left: float, queued: bool, now: float) -> bool:
    """Note that a worker still has a step of a run. Return False if the run has failed.

    `left` is the number of seconds until the step's deadline.
    """
    run = executions.get(id)
    if run is not None and run.state == GOING_ON:
        run.extend(left, now)
        if worker == run.active_worker:
            run.queued = run.current if queued else None
    return run is None or run.state != FAILED


def on_printed(executions: Executions, id: str, position: int, text: str) -> None:
    """Keep what an operator has printed, up to a limit for each run."""
    run = executions.reported(id)
    if text and run.state == GOING_ON and position < len(run.chain):
        run.printed.pop(position, None)
        room = MAX_PRINTED_CHARACTERS - sum(map(len, run.printed.values()))
        run.printed[position] = (
            text if len(text) <= room else f"{text[: max(0, room)]}… truncated at the run's output limit"
        )
