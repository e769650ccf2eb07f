"""The interface through which the components of `dida.scheduler.ledger.life.jobs.Jobs` use their owner."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from sortedcontainers import SortedSet

from dida.scheduler.ledger.belongings.answers import Answers
from dida.scheduler.ledger.belongings.families import Families
from dida.scheduler.ledger.belongings.sensitivity import Sensitivity
from dida.scheduler.ledger.belongings.streams import Streams
from dida.scheduler.ledger.ended.receipts import Receipts
from dida.scheduler.ledger.ended.retention import Retention
from dida.scheduler.ledger.queueing.labels import LabelledSteps
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.job_index import JobIndex
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.ledger.store.table import Table


class Lifecycle(Protocol):
    """The interface that `Jobs` offers to its components: shared state, and methods that change a run's phase."""

    table: Table
    environment: LedgerEnvironment
    all: dict[str, Job]
    index: JobIndex
    backlogs: dict[str, Backlog]
    timers: SortedSet
    families: Families
    retention: Retention
    receipts: Receipts
    sensitivity: Sensitivity
    labels: LabelledSteps
    streams: Streams
    answers: Answers
    crowded: bool
    format: int

    def add_child(self, parent: Job, child: Job) -> None: ...
    def enter(self, job: Job, phase: str) -> None: ...
    def end(self, job: Job, phase: str) -> None: ...
    def cancel_idle(self, job: Job) -> None: ...
    def finish(self, job: Job, phase: str) -> None: ...
    def warn(self, job: Job, new: Iterable[str]) -> None: ...
