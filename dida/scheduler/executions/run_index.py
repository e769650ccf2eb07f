"""Lookup, listing and retention of a scheduler's runs."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from heapq import merge
from itertools import dropwhile
from typing import NamedTuple, Protocol

from dida.base.records import is_step_execution
from dida.errors import NO_SUCH_RUN, DidaError
from dida.protocols.wire.runs import FAILED, ListRuns
from dida.scheduler.executions.ended_runs import EndedRuns
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.kept_run import KeptRun, restored
from dida.scheduler.executions.run_ids import RunIds
from dida.scheduler.executions.run_view import RunView, summary

MAX_BYTES = 2**28
"""The memory limit for the outcomes of ended plain runs, in bytes. It applies even if there are few runs."""
MAX_SCANNED_PER_PAGE = 10_000
"""The most runs that are looked at for one page of a list."""
MAX_CURSORS = 1000
"""How many listing cursors are remembered, so that a listing can continue even if its next run was dropped."""


def matches(run: RunView, request: ListRuns) -> bool:
    """Return True if a run passes the filters of a listing, other than its key."""
    time = run.ended if request.selects_by_end else run.start
    return (
        request.state in (None, run.state)
        and request.phase in (None, run.phase)
        and request.queue in (None, run.durable and run.durable.queue)
        and request.sent_by in (None, run.call.sent_by)
        and (request.version is None or request.version in run.versions)
        and request.application in (None, run.application)
        and (request.since is None or time >= request.since)
        and (request.until is None or time < request.until)
        and request.tags.items() <= run.tags.items()
        and (request.cause is None or (run.cause is not None and run.cause.id.startswith(request.cause)))
        and (request.lists_expected or not run.is_expected)
        and (request.record is None or bool(run.wrote(request.record)))
        and (request.operator is None or any(step.operator == request.operator for step in run.chain))
    )


def listed(run: RunView, request: ListRuns) -> dict[str, object]:
    """Return a run's entry in the reply to a listing request."""
    return summary(run) | ({"wrote": run.wrote(request.record)} if request.record is not None else {})


class PageEnd(NamedTuple):
    """A marker that ends a page of a listing early, to limit its work. It names the run that begins the next page."""

    id: str
    start: float


class DurableRuns(Protocol):
    """Snapshots of the runs in the ledger."""

    def get(self, name: str) -> RunView | None:
        """Return the run with that id or short id."""

    def with_key(self, key: str) -> RunView | None:
        """Return the run that has this idempotency key."""

    def seek(self, first: RunView, wanted: ListRuns) -> bool:
        """Prepare a listing that starts at `first`. Return False if that takes more work than one request may do."""

    def newest_first(self, first: RunView | None, wanted: ListRuns | None) -> Iterator[RunView | PageEnd]:
        """Return the durable runs from `first` on, newest first. Runs that do not match `wanted` may be left out."""


class RunIndex:
    """An index of the open and recently ended plain runs, and of the open steps of durable runs.

    Ended runs are dropped when there are more than `keep` plain runs in total, or when ended runs take more than
    `max_bytes`. Successes are usually dropped before failures, as `EndedRuns` decides.
    """

    def __init__(self, incarnation: str, keep: int, max_bytes: int, max_looked: int) -> None:
        self.incarnation = incarnation
        self.ids = RunIds()
        self.dropped = 0
        self.keep = keep
        self.max_bytes = max_bytes
        self.max_looked = max_looked
        self._all: dict[str, ExecutionRecord] = {}
        self._going_on: dict[str, ExecutionRecord] = {}
        self._ended: EndedRuns[ExecutionRecord] = EndedRuns()
        self._cursors: OrderedDict[str, float] = OrderedDict()
        """The start time of each run that a listing has named as `next`, by run id."""
        self.durable: DurableRuns | None = None
        self.of_jobs: dict[str, ExecutionRecord] = {}
        """The open runs that execute steps of durable runs.

        Clients do not see them, and they do not count against `keep`.
        """

    @property
    def _bytes(self) -> int:
        """The approximate memory that the ended runs take."""
        return self._ended.bytes

    def __getitem__(self, id: str) -> ExecutionRecord:
        """Return a run by its id or short id. Raises no-such-run if it is unknown or was dropped.

        For a run that this incarnation of the scheduler has started, the part before the hyphen (`r7`) is enough.
        """
        run = self._all.get(id) or self._all.get(f"{id}-{self.incarnation}") or self.ids.in_short(id)
        if run is None:
            raise DidaError(NO_SUCH_RUN, id)
        return run

    def get(self, id: str) -> ExecutionRecord | None:
        """Return the run with that whole id."""
        return self._all.get(id)

    def shown(self, name: str) -> RunView | None:
        """Return the view of the plain or durable run with the id or short id `name`, or None."""
        if name in self._all and not is_step_execution(name):
            return RunView.of(self._all[name])
        plain = self._all.get(f"{name}-{self.incarnation}") or self.ids.in_short(name)
        durable = self.durable.get(name) if self.durable else None
        return RunView.of(plain) if plain and not (durable and durable.start > plain.start) else durable

    def add_waiting(self, run: ExecutionRecord) -> None:
        """Add the run for a durable step that has no worker yet."""
        self._all[run.id] = self._going_on[run.id] = self.of_jobs[run.id] = run

    def remove(self, run: ExecutionRecord) -> None:
        """Forget a run that has ended on this scheduler because the ledger or another scheduler has taken it over."""
        if run in self._ended:
            self._ended.discard(run)
            del self._all[run.id]
            self.ids.release(run)

    def discard_waiting(self, run: ExecutionRecord) -> None:
        """Remove the record of a run that has no workers, so that it can be rebuilt from a worker's report."""
        del self._all[run.id], self._going_on[run.id]
        self.ids.release(run)

    def reweigh(self, run: ExecutionRecord) -> None:
        """Update an ended run's recorded size and failure status, after its outcome has changed.

        Both determine when the run is dropped.
        """
        if run in self._ended:
            self._ended.add(run, run.bytes, run.state == FAILED)

    def __contains__(self, id: str) -> bool:
        """Return True if the run with that whole id is known."""
        return id in self._all

    def reported(self, id: str) -> ExecutionRecord:
        """Return the run that a worker's report is about.

        Raises no-such-run if the run is unknown or has no workers. The worker must then first send its `Execute`
        request, so that the scheduler can `adopt` the run.
        """
        run = self[id]
        if run.unassigned:
            raise DidaError(NO_SUCH_RUN, id)
        return run

    def newest_first(self) -> Iterator[ExecutionRecord]:
        """Return all known plain runs, the most recently added first."""
        return (run for run in reversed(self._all.values()) if run.durable_step is None)

    def cursor(self, name: str) -> RunView | None:
        """Return the run at which the next page of a listing begins, or None if it is unknown.

        If that run has been dropped, return a placeholder that has only its start time.
        """
        return self.shown(name) or (RunView("", self._cursors[name]) if name in self._cursors else None)

    def note_cursor(self, id: str, start: float) -> None:
        """Remember the run at which a listing continues, so that it can do so even if that run is dropped."""
        self._cursors[id] = start
        self._cursors.move_to_end(id)
        if len(self._cursors) > MAX_CURSORS:
            self._cursors.popitem(last=False)

    def _page(self, request: ListRuns, first: RunView | None) -> tuple[list[RunView], RunView | PageEnd | None]:
        """Return one page of matching runs, newest first from `first` on, and the first run of the next page.

        It stops after `max_looked` candidates, so a page may be short even though more runs match.
        """
        found: list[RunView] = []
        plain = self.newest_first()
        if first is not None and not first.id:
            plain = dropwhile(lambda run: run.start > first.start, plain)
        elif first is not None:  # among runs of the same millisecond, plain ones come first
            plain = dropwhile(lambda run: run.start >= first.start if first.durable else run.id != first.id, plain)
        runs: Iterator[RunView | PageEnd] = map(RunView.of, plain)
        if request.key is not None:
            keyed, durable = (
                self.ids.with_key(request.key),
                self.durable.with_key(request.key) if self.durable else None,
            )
            runs = filter(None, [RunView.of(keyed) if keyed else durable])
        elif self.durable is not None:
            if first is not None and not self.durable.seek(first, request):
                return [], PageEnd(first.id or request.from_, first.start)
            runs = merge(runs, self.durable.newest_first(first, request), key=lambda run: -run.start)

        for looked, run in enumerate(runs):
            if looked == self.max_looked or isinstance(run, PageEnd):
                return found, run
            if matches(run, request):
                if len(found) == request.limit:
                    return found, run
                found.append(run)
        return found, None

    @property
    def going_on(self) -> int:
        """The number of plain runs that have not ended."""
        return len(self._going_on) - len(self.of_jobs)

    @property
    def open(self) -> Collection[ExecutionRecord]:
        """The runs that have not ended."""
        return self._going_on.values()

    @property
    def full(self) -> bool:
        """True if `keep` plain runs are open, so that there is no room for another."""
        return len(self._all) - len(self.of_jobs) >= self.keep and not self._ended

    def restore(self, kept: KeptRun, now: float) -> None:
        """Add a run that an earlier incarnation of the scheduler has stored on disk."""
        run = self._all[kept.id] = restored(kept, now)
        self.ids.keep(run)
        if run.unassigned:
            self._going_on[run.id] = run
            return
        self._ended.add(run, run.bytes, run.state == FAILED)
        self._make_room()

    @property
    def waiting(self) -> list[ExecutionRecord]:
        """The open plain runs that were restored from disk, and that no worker has reported yet."""
        return [run for run in self._going_on.values() if run.unassigned and run.durable_step is None]

    def _make_room(self) -> None:
        while self._ended and (len(self._all) - len(self.of_jobs) > self.keep or self._bytes > self.max_bytes):
            self._ended.discard(run := self._ended.next_to_drop(self._bytes > self.max_bytes))
            del self._all[run.id]
            self.ids.drop(run)
            self.dropped += 1

    def _retire(self, run: ExecutionRecord) -> None:
        del self._going_on[run.id]
        if self.of_jobs.pop(run.id, None):
            del self._all[run.id]
            return
        failed = run.state == FAILED
        first = self._ended.oldest(failed) if run.adopted else None  # workers report old outcomes to a new scheduler
        older = first is not None and run.start + run.ms / 1000 < first.start + first.ms / 1000
        self._ended.add(run, run.bytes, failed, oldest=older)

    def listing(self, request: ListRuns, first: RunView | None) -> dict[str, object]:
        """Return the JSON object that answers a `runs` request: one page of runs, starting at `first`."""
        found, following = self._page(request, first)
        if following is not None:
            self.note_cursor(following.id, following.start)
        shown = [listed(run, request) for run in found]
        return {"runs": shown, "dropped": self.dropped} | ({"next": following.id} if following is not None else {})
