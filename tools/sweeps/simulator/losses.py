"""The check that a row leaves the ledger only for a reason, and that a run which leaves takes its rows with it."""

from __future__ import annotations

from dida.scheduler.ledger.store.rows import DONE, Job, Key, StoredResult
from dida.scheduler.ledger.store.table import Table
from tools.sweeps.simulator.stored import Batch, StoredRows

KEPT_WITH_A_SUCCESS = ("Segment", "Chunk", "Published", "RequestReply")
"""The kinds of row that must stay in the ledger for as long as their successful run does."""


class Losses:
    """Raises AssertionError if a row disappears from the ledger without a reason.

    `limit` is the number of successful runs above which the ledger may drop some, or 0 if it must drop none. Top-level
    runs and the calls of flows are counted separately.
    """

    def __init__(self, stored: StoredRows, limit: int) -> None:
        self.deleting: set[str] = set()
        """The runs that a client has asked to delete, with their calls."""
        self.forgetting: set[str] = set()
        """The keys of the results that a client is deleting now, or replacing with one that may expire at once."""
        self._stored = stored
        self._limit = limit
        self._jobs: dict[str, Job] = {}
        """The jobs that are now in the ledger, by id."""
        self._gone: set[str] = set()
        self._numbers: dict[int, str] = {}
        self._runs: dict[str, str] = {}
        """The run that each client-chosen id has started. No idempotency key expires within a simulation."""

    def on_commit(self, batch: Batch, written: Table, wall: float) -> None:
        """Check the rows that a committed batch writes and removes. `wall` is the leader's wall-clock time."""
        for key in batch.removed:
            tag, run, *_ = key.split("/")
            is_kept = run in self._jobs and self._jobs[run].phase == DONE and f"Job/{run}" not in batch.removed
            assert not (is_kept and tag in KEPT_WITH_A_SUCCESS), f"{key} has disappeared"
        for job in written[Job].values():
            assert job.id not in self._gone, f"{job.id} is back in the ledger"
            first = self._runs.setdefault(job.client_id, job.id) if job.client_id else job.id
            assert first == job.id, f"{job.client_id} has started both {first} and {job.id}"
            other = self._numbers.setdefault(job.number, job.id)
            assert other == job.id, f"{job.id} has the number of {other}"
            self._jobs[job.id] = job
        if batch.removed:
            self._check_removals(batch, Table(batch.removed), wall)

    def _check_removals(self, batch: Batch, removed: Table, wall: float) -> None:
        for job in removed[Job].values():
            assert job.id in self.deleting or self._is_surplus(job), f"{job.id} has disappeared"
            assert not job.keyed or f"Key/{job.client_id}" in self._stored.rows, f"the key of {job.id} has gone with it"
            rest = [key for key in self._stored.rows if key.split("/")[1] == job.id]
            assert not rest, f"{job.id} has gone, and has left {rest}"
        for job in removed[Job].values():
            del self._jobs[job.id], self._numbers[job.number]
            self._gone.add(job.id)
        for row in removed[Key].values():
            assert row.start or row.until <= wall, f"the key {row.id} has gone before its time"
        for result in removed[StoredResult].values():
            assert result.id in self.forgetting or 0 < result.until <= wall, f"the result {result.id} has disappeared"

    def _is_surplus(self, job: Job) -> bool:
        """Return True if the ledger may drop this run because it holds more than `limit` successful runs.

        Only a successful run may be dropped. Top-level runs and the calls of flows are counted separately.
        """
        alike = sum(each.phase == DONE and bool(each.parent) == bool(job.parent) for each in self._jobs.values())
        return job.phase == DONE and 0 < self._limit < alike

    def may_be_dropped(self, run: str) -> bool:
        """Return True if a run has gone, or if the leader may have dropped it in a batch that is not committed yet."""
        return run in self._gone or bool(self._limit and self._jobs[run].phase == DONE)

    def check_deleted(self, run: str) -> None:
        """Check that a run and its calls have left the ledger, after its deletion was acknowledged.

        Calls whose parent call was dropped earlier may remain, since the deletion cannot find them.
        """
        for job in self._jobs.values():
            is_orphan = job.parent == run or (job.parent in self._gone and not self._limit)
            assert job.id != run and not is_orphan, f"{job.id} is still stored after the deletion of {run}"
