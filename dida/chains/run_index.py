"""Lookup, listing and retention of a scheduler's runs. What becomes of a run is decided in `dida.chains.runs`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from itertools import dropwhile

from dida.chains.kept_run import KeptRun, restored
from dida.chains.run_ids import RunIds
from dida.chains.run_record import RunRecord, summary
from dida.errors import NO_SUCH_RUN, DidaError
from dida.wire.runs import ListRuns

MAX_BYTES = 2**28
"""Memory limit for the outcomes of ended runs, in bytes, however few they are."""
MAX_LOOKED = 10_000
"""The most runs that are looked at for one page of a list."""


class RunIndex:
    """All open runs and the newest ended ones: `keep` in all, fewer if they are large."""

    def __init__(self, life: str, keep: int, max_bytes: int, max_looked: int) -> None:
        self.life = life
        self.ids = RunIds()
        self.dropped = 0
        self.keep = keep
        self.max_bytes = max_bytes
        self.max_looked = max_looked
        self._all: dict[str, RunRecord] = {}
        self._going_on: dict[str, RunRecord] = {}
        self._ended: dict[str, RunRecord] = {}
        self._bytes = 0
        """About the memory that the ended runs take."""

    def __getitem__(self, id: str) -> RunRecord:
        """Return the run; no-such-run if it is unknown or was dropped. `r7` is enough for a run of this incarnation."""
        run = self._all.get(id) or self._all.get(f"{id}-{self.life}") or self.ids.in_short(id)
        if run is None:
            raise DidaError(NO_SUCH_RUN, id)
        return run

    def __contains__(self, id: str) -> bool:
        """Return True if the run with that whole id is known."""
        return id in self._all

    def reported(self, id: str) -> RunRecord:
        """Return a run of which a worker has reported; no-such-run if it must report the request first (`adopt`)."""
        run = self[id]
        if run.waits:
            raise DidaError(NO_SUCH_RUN, id)
        return run

    def newest_first(self) -> Iterator[RunRecord]:
        """Return all known runs, newest first."""
        return reversed(self._all.values())

    def page(
        self, wanted: Callable[[RunRecord], bool], limit: int, first: RunRecord | None = None
    ) -> tuple[list[RunRecord], RunRecord | None]:
        """Return the newest `limit` of the `wanted` runs, from `first` on, and the first run of the next page.

        It looks at no more than `max_looked` runs, so there may be fewer though there are more.
        """
        found: list[RunRecord] = []
        runs = self.newest_first()
        if first is not None:
            runs = dropwhile(lambda run: run is not first, runs)
        for looked, run in enumerate(runs):
            if looked == self.max_looked:
                return found, run
            if wanted(run):
                if len(found) == limit:
                    return found, run
                found.append(run)
        return found, None

    @property
    def going_on(self) -> int:
        """The number of runs that have not ended."""
        return len(self._going_on)

    @property
    def open(self) -> Collection[RunRecord]:
        """The runs that have not ended."""
        return self._going_on.values()

    @property
    def full(self) -> bool:
        """True while so many runs go on that there is no room for another one."""
        return len(self._all) >= self.keep and not self._ended

    def restore(self, kept: KeptRun, now: float) -> None:
        """Take a run of an earlier incarnation of the scheduler as it was kept on disk."""
        run = self._all[kept.id] = restored(kept, now)
        self.ids.keep(run)
        if run.waits:
            self._going_on[run.id] = run
            return
        self._ended[run.id] = run
        self._bytes += run.bytes
        self._make_room()

    @property
    def waiting(self) -> list[RunRecord]:
        """The runs that are known from the disk, and that no worker has reported."""
        return [run for run in self._going_on.values() if run.waits]

    def _make_room(self) -> None:
        while self._ended and (len(self._all) > self.keep or self._bytes > self.max_bytes):
            oldest = self._ended.pop(next(iter(self._ended)))
            del self._all[oldest.id]
            self.ids.drop(oldest)
            self._bytes -= oldest.bytes
            self.dropped += 1

    def _retire(self, run: RunRecord) -> None:
        del self._going_on[run.id]
        self._ended[run.id] = run
        self._bytes += run.bytes

    def listing(self, request: ListRuns, first: RunRecord | None) -> dict[str, object]:
        """Return the object of the reply to `runs`."""

        def wanted(run: RunRecord) -> bool:
            return (
                request.state in (None, run.state)
                and request.application in (None, run.application)
                and (request.since is None or run.start >= request.since)
                and (request.record is None or bool(run.wrote(request.record)))
                and (request.operator is None or any(step.operator == request.operator for step in run.chain))
            )

        found, following = self.page(wanted, request.limit, first)
        key = request.record
        shown = [summary(run) | ({"wrote": run.wrote(key)} if key is not None else {}) for run in found]
        return {"runs": shown, "dropped": self.dropped} | ({"next": following.id} if following is not None else {})
