"""The end of plain runs that are cancelled or pass their deadline. Durable ones end in the ledger.

An atomic step that has committed has succeeded, and only the storage knows whether one has. So the run ends at once,
but nobody hears how until the storage is fenced against its later updates and has listed the earlier ones.
That list also tells whether a retry would repeat an update. A retry's steps have other ids, which are not fenced.
"""

from __future__ import annotations

from collections.abc import Callable

from attrs import Factory, define
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.logger import Logger

from dida.chains.journal import MAX_CALLS, Hole, outcome_of
from dida.chains.run_record import RunRecord
from dida.chains.runs import Runs
from dida.client.storage_client import StorageClient
from dida.errors import DidaError
from dida.timestamps import merged
from dida.wire.runs import FAILED, final_phase

PATIENCE = 2.0
"""The most seconds for which a cancellation waits for the storage."""
UNSURE = "; the storage did not say whether that step has written"

_log = Logger()


@define(eq=False)
class Cancelling:
    """The cancellations of one scheduler. `tell` announces a run that has ended."""

    _runs: Runs
    _storage: StorageClient
    _tell: Callable[[RunRecord], None]
    _open: dict[RunRecord, Deferred[None]] = Factory(dict)

    def cancel(self, run: RunRecord, now: float, seconds: float) -> None:
        """End an open run. Within `seconds` it is announced: as cancelled, or as done after all."""
        position = run.current.position if run.current is not None else None
        self._runs.on_failed(run.id, _reason(run, position), now, position, final=False)
        self.settle(run, seconds / 2)

    def settle(self, run: RunRecord, seconds: float = PATIENCE) -> None:
        """Announce a run that was failed here, once the storage has said what its step has done."""
        run.unsaved = True
        work = self._open[run] = Deferred.fromCoroutine(self._settle(run, min(PATIENCE, seconds)))
        work.addErrback(lambda failure: _log.failure("cancelling run {run} ended in a bug", failure, run=run.id))
        work.addCallback(lambda _: self._forget(run))

    def _forget(self, run: RunRecord) -> None:
        del self._open[run]

    def settled(self, run: RunRecord) -> Deferred[None]:
        """Fire when the outcome of a run that has ended is final."""
        final: Deferred[None] = Deferred()
        self._open.get(run, succeed(None)).addCallback(lambda _: final.callback(None))
        return final

    def stop(self) -> None:
        """Wait for the storage no longer."""
        for work in list(self._open.values()):
            work.cancel()

    async def _settle(self, run: RunRecord, seconds: float) -> None:
        try:
            known = not self._storage.replicas.unknown
            shards = await self._storage.fence(run.id, self._runs.seal(run), seconds) if known else []
            updates = [update for shard in shards for update in shard.updates if update.journal.verb != "n"]
            found = {each.journal.call // MAX_CALLS: outcome for each in updates if (outcome := outcome_of(each))}
        except (DidaError, Hole, CancelledError):
            self._runs.amend(run, run.reason + UNSURE)
        else:
            if found and (last := max(found)) + 1 >= (run.failed_at or 0):
                done = found[last][1] or last + 1 == len(run.chain)
                outputs = {position: outcome[0] for position, outcome in found.items()}
                reason = "" if done else _reason(run, last + 1)
                self._runs.amend(run, reason, outputs, [each.after for each in shards])
            if known and (at := run.failed_at) is not None:
                run.untouched = all(each.journal.call // MAX_CALLS < at for each in updates)
                run.after = merged(run.after, *(each.after for each in shards))  # a retry starts from it
        finally:
            self._runs.finalize(run)
            self._tell(run)


def _reason(run: RunRecord, position: int | None) -> str:
    what = "cancelled" if final_phase(FAILED, run.reason or "cancelled") == "cancelled" else "passed its deadline"
    return what if position is None else f"{what}, at {run.chain[position].operator} at position {position}"
