"""Runs with a `unique` key. They execute one at a time, and a submission normally joins the one that is open.

It is queued behind that run if the run would not do its work: the run is being cancelled, or is itself the sender of
other work, or has started with an older input under `debounce`.
"""

from __future__ import annotations

from dida.errors import BadRequest, IdInUse
from dida.protocols.wire.live import NEW_RULES
from dida.scheduler.ledger.lifecycle import Lifecycle
from dida.scheduler.ledger.store.job_index import task_id_of
from dida.scheduler.ledger.store.rows import CANCELLED, COMPENSATING, QUEUED, Job


def _takes_new_input(job: Job) -> bool:
    """Return True if a run's input can still be replaced, because the run has never started.

    Several fields are checked, since a retry resets `began` and may leave `retry_id` empty.
    """
    is_retried = job.retry_id or job.generation or job.steps or job.updates
    return job.phase == QUEUED and not job.began and not is_retried


def _is_being_cancelled(job: Job) -> bool:
    if job.phase == COMPENSATING:
        return job.outcome == CANCELLED
    return job.cancelling or (job.settling is not None and job.settling[0] == CANCELLED)


def _has_same_arguments(job: Job, new: Job) -> bool:
    if job.call and job.call.fingerprint and new.call:
        return job.call.fingerprint == new.call.fingerprint
    return job.input == new.input


def _queue_behind(new: Job, holder: Job) -> None:
    """Put a new run into the queue of a run with the same key, since only the runs of one queue wait for each other.

    Raises IdInUse if its sender has chosen another queue.
    """
    if "queue" not in new.unset and new.queue != holder.queue:
        advice = "send to that queue, or wait for the run to end"
        raise IdInUse(
            new.option("unique"), f"run {holder.id} holds that unique key, with queue {holder.queue}: {advice}"
        )
    new.queue = holder.queue
    new.unset = tuple(name for name in new.unset if name != "queue")


class UniqueRuns:
    """Tracks the open runs of each `unique` key, oldest first, and merges duplicate submissions into them."""

    def __init__(self, jobs: Lifecycle) -> None:
        self._jobs = jobs
        self._open: dict[str, list[Job]] = {}

    def add(self, job: Job) -> None:
        """Note that a run is open."""
        if key := job.options.get("unique"):
            self._open.setdefault(key, []).append(job)

    def remove(self, job: Job) -> None:
        """Note that a run has ended."""
        if key := job.options.get("unique"):
            self._open[key].remove(job)
            if not self._open[key]:
                del self._open[key]

    def check_retry(self, job: Job) -> None:
        """Raise BadRequest if an ended run cannot be retried because an open run holds its unique key."""
        if holders := self._open.get(key := job.option("unique")):
            raise BadRequest(f"run {holders[0].id} holds the unique key {key!r}: wait for it to end, or cancel it")

    def absorb(self, new: Job) -> Job | None:
        """Merge a new run into the open run that has the same unique key, and return the open run.

        Return None if the new run should be added instead. Raises DidaError if its options are invalid, or conflict
        with the open run.
        """
        job = self._join(new)
        if job is None:
            return None
        if task := task_id_of(new):
            self._jobs.retention.add_joined_task(task, job.id)
        return job

    def _sender_among(self, runs: list[Job], new: Job) -> Job | None:
        """Return the run among `runs` that has submitted `new`, either itself or, if it is a flow, through a call."""
        sender = self._jobs.all.get(new.call.sent_by) if new.call else None
        if sender is None:
            return None
        root = self._jobs.families.root(sender)
        return next((job for job in runs if job.id == root), None)

    def _doing_its_work(self, runs: list[Job], new: Job) -> Job | None:
        """Return the open run that stands for a submission without `debounce`, or None if it needs its own run."""
        candidates = [job for job in runs if not _is_being_cancelled(job)]
        sender = self._sender_among(runs, new)
        if sender is not None and sender.rules >= NEW_RULES:
            # A run's own send is further work, such as its next page. An earlier attempt may have sent it already.
            candidates = [job for job in candidates if _has_same_arguments(job, new)]
            if new.not_before:
                candidates = [job for job in candidates if job is not sender]
        return candidates[0] if candidates else None

    def _join(self, new: Job) -> Job | None:
        key, debounce = new.option("unique"), new.option("debounce")
        if (debounce and not key) or (new.option("max_wait") and not debounce):
            raise BadRequest("debounce needs a unique key" if debounce else "max_wait needs debounce")
        if not key:
            return None

        runs, now = self._open.get(key, []), self._jobs.environment.wall()
        must_share_queue = debounce and "queue" not in new.unset
        if runs and (runs[0].operators != new.operators or (must_share_queue and runs[0].queue != new.queue)):
            other = " ".join(runs[0].operators) if runs[0].operators != new.operators else f"queue {runs[0].queue}"
            raise IdInUse(key, f"run {runs[0].id} holds that unique key, with {other}: use another key")
        if not debounce:
            joined = self._doing_its_work(runs, new)
            if runs and joined is None:
                _queue_behind(new, runs[0])
            return joined
        if not runs or not _takes_new_input(job := runs[-1]):
            if runs:
                _queue_behind(new, runs[0])
            new.not_before = max(new.not_before, now + min(debounce, new.option("max_wait") or debounce))
            return None
        latest = job.start + (new.option("max_wait") or job.option("max_wait") or float("inf"))
        self._jobs.index.before_change(job)
        job.input, job.call, job.traceparent = new.input, new.call, new.traceparent
        if (due := max(new.not_before, min(now + debounce, latest))) > now:
            self._delay(job, due)
        self._jobs.table.put(job)
        return job

    def _delay(self, job: Job, until: float) -> None:
        backlog = self._jobs.backlogs[job.queue]
        self._jobs.timers.discard((job.not_before, job.id))
        backlog.release(job)
        backlog.delay(job)
        job.not_before = until
        self._jobs.timers.add((until, job.id))
