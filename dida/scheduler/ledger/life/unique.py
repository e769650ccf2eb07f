"""Runs with a `unique` key. A key has one open run, and with `debounce` at most one more that waits for it."""

from __future__ import annotations

from dida.errors import BadRequest, IdInUse
from dida.scheduler.ledger.lifecycle import Lifecycle
from dida.scheduler.ledger.store.job_index import task_id_of
from dida.scheduler.ledger.store.rows import QUEUED, Job

JOINED_ITSELF = (
    "it has sent a task with its own unique key, which joined this run and will not be executed:"
    " add debounce, so that such a task runs after this one"
)


def _takes_new_input(job: Job) -> bool:
    """Return True if a run's input can still be replaced, because the run has never started.

    Several fields are checked, since a retry resets `began` and may leave `retry_id` empty.
    """
    is_retried = job.retry_id or job.generation or job.steps or job.updates
    return job.phase == QUEUED and not job.began and not is_retried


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
        if not new.option("debounce") and self._has_sent(job, new):
            self._jobs.warn(job, [JOINED_ITSELF])
        return job

    def _has_sent(self, job: Job, new: Job) -> bool:
        """Return True if `new` was submitted by `job` itself or, if that is a flow, by one of its calls."""
        sender = self._jobs.all.get(new.call.sent_by) if new.call else None
        return sender is not None and self._jobs.families.root(sender) == job.id

    def _join(self, new: Job) -> Job | None:
        key, debounce = new.option("unique"), new.option("debounce")
        if (debounce and not key) or (new.option("max_wait") and not debounce):
            raise BadRequest("debounce needs a unique key" if debounce else "max_wait needs debounce")
        runs, now = self._open.get(key, []), self._jobs.environment.wall()
        must_share_queue = debounce and "queue" not in new.unset
        if runs and (runs[0].operators != new.operators or (must_share_queue and runs[0].queue != new.queue)):
            other = " ".join(runs[0].operators) if runs[0].operators != new.operators else f"queue {runs[0].queue}"
            raise IdInUse(key, f"run {runs[0].id} holds that unique key, with {other}: use another key")
        if not debounce:
            return runs[0] if runs else None
        if not runs or not _takes_new_input(job := runs[-1]):
            if runs:  # only the runs of one queue wait for each other
                new.queue = runs[0].queue
                new.unset = tuple(name for name in new.unset if name != "queue")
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
