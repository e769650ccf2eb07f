"""Typed results of a client's queries. Each is also the dictionary that the node sent: `step.ms == step["ms"]`.

The classes for runs repeat the names of `dida.protocols.wire.run_reports` for users' type checkers, and so that a
sender need not import that module. A test keeps them equal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

Phase = Literal["queued", "running", "waiting", "parked", "compensating", "done", "failed", "cancelled"]


class _Fields(dict[str, Any]):
    """A dictionary whose annotated keys can also be read as attributes, which are None if the key is missing."""

    if not TYPE_CHECKING:  # so that a misspelt attribute is a type error

        def __getattr__(self, name):
            if name not in type(self).__annotations__:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            return self.get(name)


class StepInfo(_Fields):
    """A finished step of a run. `start` is a Unix time; each of `records` has `how`, `key` and `version`."""

    operator: str
    worker: str
    output: str
    ms: float
    start: float
    attempt: int
    why: str
    records: list[dict[str, str]]
    printed: str | None


class AttemptInfo(_Fields):
    """An earlier attempt of a run, which has failed. `time` is its end as a Unix time, and `error` may be truncated."""

    time: float
    worker: str
    error: str
    attempt: int | None
    """Its number, which starts again after a manual retry."""
    position: int | None
    """Its step's position in the chain, unless that is the first step."""
    retried: bool | None
    """True if it ended the run, which somebody then retried."""
    omitted: int | None
    """How many failed attempts just before this one are not listed."""


class RunInfo(_Fields):
    """A run in a listing. `run` is its id; `input`, `operators` and `reason` may be truncated."""

    run: str
    state: Literal["going on", "done", "failed"]
    phase: Phase
    input: str
    operators: list[str]
    size: int
    start: float
    began: float | None
    """The time at which an unfinished durable run first left its queue.

    A retry of the whole run resets it. It moves later if the run had to wait because a worker could not load its code.
    """
    ms: float
    reason: str | None
    cause: str | None
    expected: bool | None
    """True if the run has failed with an error that counts as expected."""
    ignored: bool | None
    """True if the run counts as done because its Celery task has raised `Ignore`."""
    application: str | None
    queue: str | None
    stage: Literal["scheduled", "waiting"] | None
    """Why the run is not executing.

    `scheduled` means that a queued run is not due yet. `waiting` means that a run in the phase `running` still needs a
    worker, a process or a thread.
    """
    waiting_for: str | None
    tags: dict[str, str] | None
    archived: bool | None
    turn_holder: str | None
    warnings: list[str] | None
    unique: str | None
    batch: int | None
    wrote: list[str] | None
    """In a search by record, the versions of it that the run has written."""
    arguments: str | None
    id: str | None
    """The id that the client chose for the run, such as its idempotency key."""
    traceparent: str | None
    code: str | None
    earlier_codes: list[str] | None
    build: str | None
    sent_by: str | None
    last_error: str | None
    next_attempt: float | None
    in_backoff: bool | None
    sensitive: bool | None
    sensitive_error: bool | None
    durable: bool | None
    queue_key: str | None
    priority: int | None
    schedule: str | None
    flow: bool | None
    parent: str | None
    signals: list[dict[str, Any]] | None
    cancel_pending: bool | None
    compensated: bool | None
    failed_compensations: list[str] | None
    own_failure: bool | None
    purpose: str | None
    reason_parts: dict[str, Any] | None


class RunStatus(_Fields):
    """The current status of a run. `progress` has the `done` and `total` that its current step has reported."""

    run: str
    state: Literal["going on", "done", "failed"]
    phase: Phase
    input: str
    steps: list[dict[str, Any]]
    progress: dict[str, float | None] | None
    output: str | None
    output_blob: str | None
    """The reference to the output in the blob store, if the output is large."""
    output_problem: str | None
    """Why a large output could not be fetched from the blob store."""
    reason: str | None
    cause: str | None
    expected: bool | None
    """True if the run has failed with an error that counts as expected."""
    traceback: str | None
    failed_attempts: list[dict[str, Any]] | None
    """The earlier attempts that have failed, with the fields of `AttemptInfo`."""
    warnings: list[str] | None
    queue: str | None
    stage: Literal["scheduled", "waiting"] | None
    waiting_for: str | None
    awaits: list[str] | None
    """The ids of the first few runs for which this run's task is waiting."""
    turn_holder: str | None
    """The id of the run that this run waits behind for a contended record.

    That run may be using another record, which a step further ahead in the line needs.
    """
    unique: str | None
    batch: int | None
    """The most items that the run collects, if it is a batch."""
    tags: dict[str, str] | None
    archived: bool | None
    cut: bool | None
    """True if a long value was truncated when the run was archived."""
    start: float | None
    began: float | None
    ms: float
    rounds: int
    current: dict[str, Any] | None
    remaining: list[str] | None
    position: int | None
    """With `operator`, `worker` and `attempt`, it identifies the step that has failed."""
    operator: str | None
    worker: str | None
    attempt: int | None
    printed: str | None
    retry_problem: str | None
    lost: dict[str, int] | None
    input_form: list[str] | None
    step_context: dict[str, Any] | None
    application: str | None
    ignored: bool | None
    arguments: str | None
    id: str | None
    """The id that the client chose for the run, such as its idempotency key."""
    traceparent: str | None
    code: str | None
    earlier_codes: list[str] | None
    build: str | None
    sent_by: str | None
    last_error: str | None
    next_attempt: float | None
    in_backoff: bool | None
    sensitive: bool | None
    sensitive_error: bool | None
    durable: bool | None
    queue_key: str | None
    priority: int | None
    schedule: str | None
    flow: bool | None
    parent: str | None
    signals: list[dict[str, Any]] | None
    cancel_pending: bool | None
    compensated: bool | None
    failed_compensations: list[str] | None
    own_failure: bool | None
    purpose: str | None
    reason_parts: dict[str, Any] | None


class RunPage(_Fields):
    """One page of a listing of runs, newest first.

    `next` is where the following page begins, and `warning` says why runs may be missing.
    """

    runs: list[RunInfo]
    next: str | None
    warning: str | None
    dropped: int


class ChildPage(_Fields):
    """A flow's calls, waits and compensations, oldest first.

    This is one page of that list, and `next` is where the following page begins. `counts` has the number of entries in
    each phase.
    """

    children: list[dict[str, Any]]
    total: int
    counts: dict[str, int]
    next: int | None
    run: str
    timed_out: int | None
    owed: int
    unread: list[str] | None
    unread_total: int | None
    step: dict[str, Any] | None


class QueueInfo(_Fields):
    """A queue. A limit that is not set is None; `rate` is per second, and `oldest_wait` in seconds."""

    name: str
    concurrency: int | None
    rate: float | None
    per_key: int | None
    per_key_rate: float | None
    """The maximum number of starts per second for runs with the same queue key."""
    fair: bool | None
    """True if the queue's keys take turns in starting runs."""
    on: str | None
    """The label that a worker needs to execute the queue's runs."""
    paused: bool
    held_by: str | None
    """The run that holds the queue with `dida.Retry`. If several do, it is the one whose hold ends last."""
    held_until: float | None
    """The Unix time at which the hold ends."""
    undeclared: bool | None
    """True while the queue starts no runs, because a run has created it implicitly and nobody has declared it."""
    from_project: bool | None
    """True if the queue has limits, and a project's `dida.toml` has configured it."""
    queued: int
    running: int
    oldest_wait: float
    scheduled: int | None
    """The number of runs whose delay or backoff is not over."""
    delayed: int | None
    """The number of scheduled runs that have never started. `queued` includes them."""
    due: int | None
    """The number of runs that are due but not executing. Some may already hold one of the queue's slots."""
    executing: int | None
    late: float | None
    """The longest wait of a run that is due, in seconds."""
    full_at: int | None
    """The queue's number of slots. It is set only while all of them are in use."""
    etag: str | None
    """The entity tag to send in `If-Match` for a conditional change over HTTP."""


class ScheduleInfo(_Fields):
    """A schedule. `next` has its next times in ISO 8601; `problem` says why it cannot start runs."""

    name: str
    input: str
    input_digest: str | None
    """A hash of the input, if that is too long to be listed whole."""
    operators: list[str]
    cron: str
    timezone: str
    every: float | None
    overlap: str
    catch_up: str
    queue: str
    queue_key: str | None
    tags: dict[str, str] | None
    paused: bool
    next: list[str]
    last_run: str | None
    last_phase: Phase | None
    last_start: float | None
    last_kept: bool | None
    """True if there is a run `last_run`, and the scheduler still retains it."""
    last_outcome: Phase | None
    """The final phase of the schedule's latest finished run, normally judged by the time at which it was due.

    `last_outcome_run` is the id of that run, and `last_end` is the Unix time at which it finished.
    """
    last_outcome_run: str | None
    last_end: float | None
    priority: int | None
    run_deadline: float | None
    manual: bool | None
    """True if the schedule was created by hand, and no `dida.toml` or application has declared it since."""
    by_runner: bool | None
    """True if a runner has created the schedule, so that runners may manage it."""
    declared_by: str | None
    """Where the schedule was last declared: a `dida.toml` as HOST:PATH, or the application of a periodic task.

    It is None if the schedule was last set by hand.
    """
    etag: str | None
    """The entity tag to send in `If-Match` for a conditional change over HTTP."""
    skipped: int
    """How many of its times have had no run, because of `overlap` or an outage."""
    last_skipped: str | None
    problem: str | None


class PastTime(_Fields):
    """A past time of a schedule in ISO 8601, and the id of the run for it, which a dry run lacks."""

    time: str
    run: str | None


class NodeInfo(_Fields):
    """A node. The rest of its `status` reply depends on its role and is available by key."""

    id: str
    role: str
    url: str
    state: str
    problem: str | None


class WorkerInfo(_Fields):
    """A worker, as the scheduler sees it. `active`, `assigned` and `executing` are numbers of steps."""

    id: str
    url: str
    active: int
    assigned: int
    executing: int
    reachable: bool
    leaving: bool
    threads: dict[str, int] | None
    """How many of the worker's threads are `used` and `free`."""
    processes: dict[str, int] | None
    """How many processes of the worker's pool are `used` and `free`."""
    memory: int | None
    """The memory that the worker and all its child processes use, in bytes."""
    queues: list[str] | None
    """The queues for which the worker is reserved. A worker without a reservation serves all queues."""


class OperatorInfo(_Fields):
    """An operator (a task), and the workers that have it.

    If no worker can execute the operator, `problem` says why, and there is no `file`.
    """

    operator: str
    workers: list[str]
    file: str | None
    signature: str | None
    summary: str | None
    schema: dict[str, dict[str, Any]] | None
    """The JSON Schemas of the operator's `input` and `output`."""
    problem: str | None
    built_in: bool | None
    """True if the operator is part of a framework, and is not meant to be run by hand."""
    queues: list[str] | None
    """The queues named in a Celery application's settings. Only one built-in operator of the application has them."""


class DeploymentInfo(_Fields):
    """One version of the application's code.

    `version` is None for code that was not deployed, which workers load from their own folders. `deployed` is a Unix
    time.
    """

    version: str | None
    current: bool
    deployed: float
    files: int
    bytes: int
    open_runs: int | None
    """How many outermost runs are open on this version."""
    other_flows: dict[str, int] | None
    """After a deployment or a rollback, how many open workflows stay on each other version.

    The empty version stands for the workers' own code.
    """
    staying_tasks: list[str] | None
    """Likewise, up to 100 runs that wait for another attempt, and stay on their version until they are retried."""
    warning: str | None
    installers: dict[str, str] | None
    """The tool (uv or pip) that installed the requirements on each worker.

    It is set only in the result of a deploy that has requirements.
    """


class RedoInfo(_Fields):
    """What `retry(redo=...)` would do. Each list has at most 100 calls, with their `run` and `operator`."""

    run: str
    redone: list[dict[str, str]]
    """The calls whose outcomes are forgotten."""
    redone_total: int
    later: list[dict[str, str]]
    """The calls after them, which run again if their input changes."""
    later_total: int
    dropped_signals: int
    at_once: list[dict[str, str]]
    """The calls that came after a sleep or a timeout. If they run again, they do not wait for it."""
    at_once_total: int
    inside: list[dict[str, str]]
    """The successful child workflows that have called one of the tasks. Name them too, or they keep their results."""


class UpgradeInfo(_Fields):
    """The result of upgrading one flow to the current code, or of a dry run.

    `info["from"]` is the old version of the code, and `info.to` is the new one. None stands for code that was not
    deployed. Both keys, and `flow`, may be missing if the flow has finished meanwhile.
    """

    run: str
    flow: str
    upgraded: bool
    to: str | None
    reason: str | None
    """Why the flow stays on its old code."""
    staying_tasks: list[str] | None
    """The ids of retrying calls that stay on the old code, because they have changed records or used `ctx.once`."""
