"""Applies the reports of workers to the table of runs, for the scheduler and the simulator alike."""

from __future__ import annotations

from dida.chains.catalog import Places
from dida.chains.messages import Adopt, Completed, Defaults, Ended, Failed, Holding, Reassign, Returned, Superseded
from dida.chains.run_record import Carried, RunRecord
from dida.chains.runs import Runs
from dida.wire.messages import FIRST, Epoch, Ok, Request


def on_report(runs: Runs, it: Request, workers: Places, now: float) -> Ok:
    """Apply a report about a run that is still going, and return the reply. `workers` are the reachable ones."""
    match it:
        case Completed():
            runs.on_printed(it.run, it.position, it.printed)
            if it.left:
                runs[it.run].extend(it.left - it.ago, now)
            choice = workers if it.choose else None
            step = runs.on_completed(
                it.run, it.position, now, it.ms, it.step, it.round, choice, it.epoch, Carried.by(it), it.ago
            )
            if step is not None:
                return Ok((step.worker, step.host, str(step.port)))
        case Reassign():
            step = runs.on_reassign(it.run, it.position, it.avoid, workers, now, it.round, it.epoch, it.sure)
            return Ok((step.worker, step.host, str(step.port), str(step.attempt)), {"epoch": runs[it.run].epoch})
        case Holding():
            for id, position, done, total in it.progress:
                if id in runs:
                    runs[id].reported = position, done, total
            for id, position, attempt, error in it.retries:
                if id in runs and (run := runs[id]).retried != (position, attempt, error):
                    run.retried, run.failures = (position, attempt, error), it.failures.get(id, 0)
                    runs.changed.note(run.parent.run if run.parent else id)
            return Ok(tuple(held[0] for held in it.steps if not runs.on_holding(it.worker, *held, now)))
        case Defaults():
            return Ok((runs.reported(it.run).defaults.setdefault(it.position, it.text),))
        case Returned():
            runs.on_returned(it.run, it.position, it.round, now, it.epoch)
        case Superseded():
            runs.on_superseded(it.run, it.by, now)
        case Adopt():
            runs.on_adopt(it.request, now, it.ago, it.late)
    return Ok()


def on_outcome(runs: Runs, it: Ended | Failed, epoch: Epoch, now: float) -> RunRecord | None:
    """End a run with an outcome that counts in `epoch`. Return None if it was superseded."""
    if isinstance(it, Ended):
        runs.on_printed(it.run, len(it.chain) - 1, it.printed)
        runs[it.run].stopped = it.stop
        return runs.on_ended(it.run, it.chain, it.after, now, it.ago, epoch)
    runs.on_printed(it.run, it.position, it.printed, it.traceback)
    run = runs.on_failed(
        it.run, it.reason, now, it.position, it.chain, it.after, it.round, it.attempt, it.ago, it.lost, epoch
    )
    if run is not None:
        before = it.chain[-1].mark.updates if it.chain else 0
        run.failed_attempt = it.attempt
        run.error, run.untouched = it.error, epoch == FIRST and it.settled and it.mark.updates == before
    return run
