"""Typed results of a client's queries. Each is also the dictionary that the node sent: `step.ms == step["ms"]`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

Phase = Literal["queued", "running", "waiting", "parked", "compensating", "done", "failed", "cancelled"]


class _Members(dict[str, Any]):
    """A dictionary whose declared members are attributes, too. One that the node left out is None."""

    if not TYPE_CHECKING:  # so that a misspelt attribute is a type error

        def __getattr__(self, name):
            if name not in type(self).__annotations__:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            return self.get(name)


class StepInfo(_Members):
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


class RunInfo(_Members):
    """A run in a listing. `run` is its id; `input`, `operators` and `reason` may be truncated."""

    run: str
    state: Literal["going on", "done", "failed"]
    phase: Phase
    input: str
    operators: list[str]
    size: int
    start: float
    began: float | None
    """When an open durable run last left its queue."""
    ms: float
    reason: str | None
    cause: str | None
    expected: bool | None
    """True if it has failed with an expected error."""
    ignored: bool | None
    """True if it is done because its Celery task has raised `Ignore`."""
    application: str | None
    queue: str | None
    stage: Literal["scheduled", "waiting"] | None
    """Set if a `queued` run is not due yet, or a `running` one lacks a worker, a process or a thread."""
    waiting_for: str | None
    tags: dict[str, str] | None
    archived: bool | None


class RunStatus(_Members):
    """A run as it is now. `progress` has the `done` and `total` that its current step has reported."""

    run: str
    state: Literal["going on", "done", "failed"]
    phase: Phase
    input: str
    steps: list[dict[str, Any]]
    progress: dict[str, float | None] | None
    output: str | None
    output_blob: str | None
    """The reference of a large output."""
    output_problem: str | None
    """Why that output could not be fetched."""
    reason: str | None
    cause: str | None
    expected: bool | None
    """True if it has failed with an expected error."""
    traceback: str | None
    warnings: list[str] | None
    queue: str | None
    stage: Literal["scheduled", "waiting"] | None
    waiting_for: str | None
    awaits: list[str] | None
    """The first few runs for which its running task is waiting."""
    turn_holder: str | None
    """The run that has the turn on the records for which it is waiting."""
    unique: str | None
    tags: dict[str, str] | None
    archived: bool | None
    cut: bool | None
    """True if the archive has only the beginning of a long value."""


class RunPage(_Members):
    """Runs, newest first. `next` is where the following page begins, and `warning` says why runs may be missing."""

    runs: list[RunInfo]
    next: str | None
    warning: str | None
    dropped: int


class ChildPage(_Members):
    """A flow's calls, waits and compensations, oldest first. `counts` are by phase; `next` starts the next page."""

    children: list[dict[str, Any]]
    total: int
    counts: dict[str, int]
    next: int | None


class QueueInfo(_Members):
    """A queue. A limit that is not set is None; `rate` is per second, and `oldest_wait` in seconds."""

    name: str
    concurrency: int | None
    rate: float | None
    per_key: int | None
    per_key_rate: float | None
    """The most starts per second with the same key."""
    fair: bool | None
    """True if its keys take turns."""
    on: str | None
    """The label of the workers that execute its runs."""
    paused: bool
    undeclared: bool | None
    """True while it holds its runs, because a run has created it and no worker has declared it."""
    queued: int
    running: int
    oldest_wait: float
    scheduled: int | None
    """The runs whose delay or backoff is not over."""
    delayed: int | None
    """The scheduled runs that have never started, which `queued` includes."""
    due: int | None
    """The runs that are due and are not executing, whether or not they hold a slot."""
    executing: int | None
    late: float | None
    """The longest wait of a run that is due, in seconds."""
    full_at: int | None
    """Its number of slots, while they are all taken."""
    etag: str | None
    """For `If-Match` over HTTP."""


class ScheduleInfo(_Members):
    """A schedule. `next` has its next times in ISO 8601; `problem` says why it cannot start runs."""

    name: str
    input: str
    input_digest: str | None
    """Identifies an input that is too long to be listed whole."""
    operators: list[str]
    cron: str
    timezone: str
    every: float | None
    overlap: str
    catch_up: str
    queue: str
    tags: dict[str, str] | None
    paused: bool
    next: list[str]
    last_run: str | None
    last_phase: Phase | None
    last_start: float | None
    last_kept: bool | None
    """False once `last_run` is no longer kept."""
    last_outcome: Phase | None
    """How the latest finished run, `last_outcome_run`, ended at the Unix time `last_end`."""
    last_outcome_run: str | None
    last_end: float | None
    priority: int | None
    run_deadline: float | None
    manual: bool | None
    """True if it was created by hand, and no `dida.toml` has declared it since."""
    declared_by: str | None
    """The `dida.toml` that has set it last, as HOST:PATH, if one has."""
    etag: str | None
    """For `If-Match` over HTTP."""
    skipped: int
    problem: str | None


class NodeInfo(_Members):
    """A node. The rest of its `status` reply depends on its role and is available by key."""

    id: str
    role: str
    url: str
    state: str
    problem: str | None


class WorkerInfo(_Members):
    """A worker, as the scheduler sees it. The numbers count steps."""

    id: str
    url: str
    active: int
    assigned: int
    executing: int
    reachable: bool
    leaving: bool
    threads: dict[str, int] | None
    """How many are `used` and `free`."""
    processes: dict[str, int] | None
    """The same for its pool."""
    memory: int | None
    """In bytes, with all its child processes."""
    queues: list[str] | None
    """The queues that it is reserved for. Any other worker serves all of them."""


class OperatorInfo(_Members):
    """An operator and the workers that have it. One that none can execute has a `problem` instead of a `file`."""

    operator: str
    workers: list[str]
    file: str | None
    signature: str | None
    summary: str | None
    schema: dict[str, dict[str, Any]] | None
    """The JSON Schemas of its `input` and `output`."""
    problem: str | None
    built_in: bool | None
    """True if it is part of a framework, and is not meant to be run by hand."""
    queues: list[str] | None
    """The queues that its framework's settings name."""


class DeploymentInfo(_Members):
    """A version of the code. `version` is None for the workers' own folders; `deployed` is a Unix time."""

    version: str | None
    current: bool
    deployed: float
    files: int
    bytes: int
    warning: str | None
    installers: dict[str, str] | None
    """Only from a deploy with requirements: for each worker, whether uv or pip has installed them."""


class UpgradeInfo(_Members):
    """What an upgrade has done with one flow, or would do. It also has `from`; a version of None is no deployment."""

    run: str
    flow: str
    upgraded: bool
    to: str | None
    reason: str | None
    """Why it stays on its code."""
