"""What the ledger needs to know of its scheduler, and what it lets the scheduler do once a batch is committed."""

from __future__ import annotations

from collections.abc import Callable

from attrs import Factory, define, field
from msgspec import Struct

from dida.scheduler.ledger.store.clock_jumps import ClockJumps
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.runs.catalog import Catalog, Places

LOOSE_ROWS = 1000
"""So many of the newest items of a kind are not packed, since most reads and deletions concern those."""


@define
class LedgerEnvironment:
    """The clocks, in seconds, and the workers and limits of a scheduler."""

    now: Callable[[], float]
    """Monotonic: for elections and rates."""
    wall: Callable[[], float]
    """Since 1970: for delays and schedules, which outlive a process."""
    room: Callable[[], int]
    """The threads of all workers that can execute durable steps."""
    catalog: Catalog = Factory(Catalog)
    max_backlog: int = 1_000_000
    keep: int = 100_000
    """The most outcomes that are kept."""
    overflow: Callable[[], int] = lambda: 0
    """Returns `--overflow-size` in bytes, or 0 while no outcome can be moved to the blob store."""
    labelled_threads: Callable[[str], int] = lambda label: 0
    """The same as `room`, of the workers that have a label."""
    upgraded: bool = False
    """True while all other schedulers understand the rows that came after release 0.2."""
    may_postpone: bool = False
    """True while they all understand format 4, in which a step can wait for its next attempt."""
    scheduler_format: int = 0
    """The newest format that all schedulers understand; 0 while that is unknown."""
    shared_commits: bool = False
    """True while all storage nodes accept users' keys in a ledger commit."""
    splittable: bool = False
    """True if a partition could split the storage into two working halves. A standby then never takes over."""
    processes: Callable[[str], int] = lambda label: 0
    """The number of processes in the pools of the workers that have a label, or of all."""
    warn: Callable[[str], object] = lambda text: None
    """Writes a warning to the scheduler's log."""
    workers: Callable[[], Places] = dict
    """Returns the workers that can be reached."""
    is_urgent: Callable[[], bool] = lambda: True
    """Tells whether somebody is waiting for the next commit (`dida.scheduler.core.urgency`)."""
    has_worker_token: Callable[[], bool] = lambda: False
    """Tells whether a token exists with which a `dida worker` can come."""
    is_plain_run_open: Callable[[str], bool] = lambda id: False
    is_server_removed: Callable[[str], bool] = lambda url: False
    """Tells whether the storage has removed its nodes on the machine of that scheduler."""
    stalled_after: float = 120.0
    """The seconds after which the status notes that due runs are waiting, and that nothing in their queue ends."""
    pack_rows: int = 100
    """The items that are compressed into one pack."""
    loose_rows: int = LOOSE_ROWS
    keep_packed: int | None = None
    """The most successful runs that are kept once they are packed; None means `keep`."""
    page_rows: int = 10_000
    """The most records that a new leader asks for at once."""
    max_slices: int = 1000
    """The most slices that it indexes without a pause, however quick they are."""
    clock_jumps: ClockJumps = field(init=False)
    """It lasts as long as the scheduler, so that a standby knows of a jump when it takes over."""

    def __attrs_post_init__(self) -> None:
        what = "ended runs or idempotency keys"
        self.clock_jumps = ClockJumps(what, self.now(), self.wall(), self.warn)

    def expects_images(self) -> bool:
        """Return True if a `dida worker` may come at any time, with other queues and operators."""
        return bool(self.catalog.declared.declarations) or self.has_worker_token()

    is_local: bool = False
    """True for the system of `dida up --local`."""
    id_suffix: str = ""
    """The host of tests adds this to the ids of keyed and scheduled runs, so that they differ between tests."""

    def supports(self, format: int) -> bool:
        """Return True if every scheduler and every known worker understands a format, from 5 on."""
        return self.scheduler_format >= format and all(
            each >= format for each in self.catalog.offers.older_formats.values()
        )


class Launch(Struct, frozen=True):
    """Execute the job's step `child`. `inherited`: an earlier leader committed the intent, and may have begun it."""

    job: Job
    child: str
    inherited: bool = False


class Interrupt(Struct, frozen=True):
    """Cancel a step that is being executed. `gently`: only ask it to stop, and wait for its outcome."""

    child: str
    gently: bool = False


class Release(Struct, frozen=True):
    """The step's outcome is recorded, so the storage may forget its journal."""

    child: str


class Acknowledge(Struct, frozen=True, eq=False):
    """Everything that was changed before this effect was added is committed: whoever waits for that may go on."""


class Deployed(Struct, frozen=True):
    """The version has become the current one at that time of day."""

    version: str
    time: float


class Changed(Struct, frozen=True):
    """The job has entered that phase: clients may hear of it."""

    job: Job
    phase: str


class CommittedStep(Struct, frozen=True):
    """An atomic step that has run ahead has been committed with its flow's history, as this ended job."""

    job: Job


class Streamed(Struct, frozen=True):
    """The run's stream is stored up to that offset."""

    run: str
    offset: int


class Answered(Struct, frozen=True):
    """The flow has published a value or replied to a request."""

    run: str


class ResultStored(Struct, frozen=True):
    """A framework's result is stored, and so are all results up to that revision."""

    key: str
    revision: int


LedgerEffect = (
    Launch | Interrupt | Release | Acknowledge | Deployed | Changed | CommittedStep | Streamed | Answered | ResultStored
)
