"""The rows of the ledger, as they are stored. A new member needs a default, so that older rows still open."""

from __future__ import annotations

from msgspec import Struct

from dida.chains.records import Step
from dida.wire.durable import ChangeSchedule

DEFAULT_QUEUE = "default"
QUEUED, RUNNING, DONE, FAILED, CANCELLED = "queued", "running", "done", "failed", "cancelled"
ENDED = (DONE, FAILED, CANCELLED)


class Row(Struct, eq=False, omit_defaults=True, gc=False):
    """Its key is the name of its class and its id."""

    id: str


class Failure(Struct, frozen=True, omit_defaults=True, gc=False):
    """Why a run has failed."""

    reason: str
    worker: str = ""
    printed: str = ""
    traceback: str = ""
    error: tuple[str, str] | None = None
    """The type's name and the message of the exception."""


class Job(Row, eq=False):
    """A durable run. Times are seconds since 1970.

    While it is running, the row is the intent to execute the step after `steps`, under the id `child`.
    """

    input: str
    operators: tuple[str, ...]
    number: int = 0
    """Its place in the order of arrival."""
    start: float = 0.0
    client_id: str = ""
    keyed: bool = False
    """True if `client_id` is an idempotency key, which outlives the outcome."""
    application: str = ""
    traceparent: str = ""
    queue: str = DEFAULT_QUEUE
    queue_key: str = ""
    priority: int = 0
    not_before: float = 0.0
    deadline: float | None = None
    """Seconds from `began`."""
    schedule: str = ""
    serial: bool = False
    """True if it waits for the earlier runs of its schedule."""
    phase: str = QUEUED
    began: float = 0.0
    """When it left its queue."""
    ended: float = 0.0
    code: str | None = None
    """The deployment that it is pinned to; empty: the workers' own folders; None until it starts."""
    steps: tuple[Step, ...] = ()
    generation: int = 0
    epoch: int = 0
    """The number of the epoch to which the failed step was fenced."""
    updates: int = 0
    """How many updates the failed step had made."""
    cancelling: bool = False
    failure: Failure | None = None
    retry_id: str = ""

    @property
    def child(self) -> str:
        """The id of the current step's execution, and of its journal."""
        return f"{self.id}~{self.generation}.{len(self.steps)}"


class Key(Row, eq=False):
    """An idempotency key whose run is no longer kept."""

    run: str
    until: float


class Queue(Row, eq=False):
    """A queue's settings; 0 means no limit."""

    concurrency: int = 0
    rate: float = 0.0
    per_key: int = 0
    paused: bool = False


class Schedule(Row, eq=False):
    """A schedule and its cursor."""

    spec: ChangeSchedule
    next: float | None = None
    """The earliest nominal time that has been neither run nor skipped; None while it is paused."""
    last_run: str = ""
    skipped: int = 0


KINDS: dict[str, type[Row]] = {kind.__name__: kind for kind in (Job, Key, Queue, Schedule)}
