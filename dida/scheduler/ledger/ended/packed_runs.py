"""Finds, lists and deletes the successful runs that are compressed into *packs*, which are rows with many runs each.

`dida.scheduler.ledger.life.packing` makes the packs. Each item is one run with its history, stream and answers. A call
is an item of its own, so the calls of a large `map` fill many small packs. All returned runs are read-only copies.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from itertools import islice
from math import inf

from msgspec import Struct

from dida.protocols.wire.records import short_id
from dida.protocols.wire.runs import TASK_ID
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.origins import source_of
from dida.scheduler.ledger.store.packs import Packs
from dida.scheduler.ledger.store.rows import Chunk, HeldSignal, Job, Pack, Published, RequestReply, Segment
from dida.scheduler.ledger.store.table import Table

MAX_CACHED_RUNS = 8
"""The number of decoded runs to cache, since one request looks up the same run and its flows several times."""
MAX_PACKS_PER_PAGE = 30
"""The most packs that are read for one page of a list."""
MAX_LOOKUP_CANDIDATES = 100
"""The most packed runs that are examined in a lookup by task id or by an id prefix such as `r7`.

A limit is needed because many runs have the prefix `r0`.
"""

Cursor = Callable[[int, float], bool]
"""A function that tells whether a run is at or after the position from which a paged listing continues.

It takes the run's number and start time.
"""


class PackedRun(Struct, omit_defaults=True, gc=False):
    """A run and the rows that belong to it. This is a stored format, like the rows themselves."""

    job: Job
    segments: tuple[Segment, ...] = ()
    signals: tuple[HeldSignal, ...] = ()
    chunks: tuple[Chunk, ...] = ()
    published: tuple[Published, ...] = ()
    replies: tuple[RequestReply, ...] = ()

    @property
    def rows(self) -> tuple[Job | Segment | HeldSignal | Chunk | Published | RequestReply, ...]:
        """The run's own row, followed by all rows that belong to it."""
        return self.job, *self.segments, *self.signals, *self.chunks, *self.published, *self.replies

    def table(self) -> Table:
        """Return a table with only this run's rows, so that the classes that normally read the ledger can read them."""
        table = Table({})
        for row in self.rows:
            table.put(row)
        return table


def _names_of_run(run: PackedRun) -> list[str]:
    job = run.job
    names = [short_id(job.id), job.id.partition("-")[0]]
    if job.client_id:
        names.append(f"key {job.client_id}")
    if task := job.options.get("tags", {}).get(TASK_ID):
        names.append(f"task {task}")
    if job.call and job.call.sent_by and (source := source_of(job)):
        names.append(f"epilogue {source}")
    return names


def _names_of_call(run: PackedRun) -> list[str]:
    return [short_id(run.job.id), f"parent {run.job.parent}"]


class PackedRuns:
    """Finds, lists and deletes the runs that are compressed into packs.

    `runs` holds the top-level runs, and `calls` holds their calls and compensations. They are separate so that many
    calls cannot push out a top-level run.
    """

    def __init__(self, table: Table, environment: LedgerEnvironment) -> None:
        def packs(kind: str, names: Callable[[PackedRun], list[str]]) -> Packs[PackedRun]:
            return Packs(table, environment, kind, PackedRun, names, lambda it: it.job.ended, lambda it: it.job.number)

        self.runs = packs("Run", _names_of_run)
        self.calls = packs("Call", _names_of_call)
        self.expired_until = -inf
        """Runs that had ended by this time are hidden, although their packs may stay a little longer."""
        self.erasing: dict[str, Packs[PackedRun]] = {}
        """The deleted runs that are only hidden so far, until a batch has room to rewrite their packs."""
        self._recent: dict[str, PackedRun] = {}
        self._order: dict[Pack, tuple[array[int], array[float]]] = {}
        """For each pack that a listing has read, the numbers and start times of its runs, highest number first."""

    def load(self) -> Iterator[None]:
        """Index the stored packs."""
        yield from self.runs.load()
        yield from self.calls.load()

    def _is_visible(self, job: Job) -> bool:
        return job.id not in self.erasing and (job.ended > self.expired_until or bool(job.parent))

    def _find(self, packs: Packs[PackedRun], name: str) -> Iterator[Job]:
        return (run.job for run in packs.find(name) if self._is_visible(run.job))

    def get(self, id: str) -> PackedRun | None:
        """Return the packed run with the given full id, or None."""
        if (run := self._recent.pop(id, None)) is None:
            found = (run for packs in (self.runs, self.calls) for run in packs.find(short_id(id)) if run.job.id == id)
            run = next(found, None)
        if run is None or not self._is_visible(run.job):
            return None
        self._recent[id] = run
        if len(self._recent) > MAX_CACHED_RUNS:
            del self._recent[next(iter(self._recent))]
        return run

    def with_key(self, client_id: str) -> Job | None:
        """Return the packed run that a client submitted with the given id or idempotency key, or None."""
        name = f"key {client_id}"
        return next(self._find(self.runs, name), None) if self.runs.may_have(name) else None

    def with_task_id(self, task: str) -> Iterator[Job]:
        """Yield the runs that have a framework's task id, most recently packed first."""
        return self._find(self.runs, f"task {task}")

    def named(self, name: str) -> Iterator[Job]:
        """Yield the runs that match `name`, which is a short id or a prefix such as `r7`.

        Top-level runs come before the calls of flows. Within each kind, the most recently packed comes first. A prefix
        matches only top-level runs.
        """
        if " " not in name:
            yield from self._find(self.runs, name)
            yield from self._find(self.calls, name)

    def calls_of(self, flow: str) -> Iterator[Job]:
        """Yield the calls and compensations of a flow."""
        return self._find(self.calls, f"parent {flow}")

    def epilogues_of(self, run: str) -> Iterator[Job]:
        """Yield the epilogues of a run, apart from those that a release up to 0.12 has packed."""
        return self._find(self.runs, f"epilogue {run}")

    def packs(self) -> list[Pack]:
        """Return all packs, newest first."""
        return sorted([*self.runs, *self.calls], key=lambda pack: pack.time, reverse=True)

    def _holder_of(self, pack: Pack) -> Packs[PackedRun]:
        return self.runs if pack.kind == "Run" else self.calls

    def jobs_in(self, pack: Pack) -> list[Job]:
        """Return the visible runs of a pack, or an empty list if the pack has been dropped."""
        return [run.job for run in self._holder_of(pack).items(pack) if self._is_visible(run.job)]

    def seek(self, may_be_newer: Callable[[Pack], bool], calls: bool) -> bool:
        """Index the packs that a paged listing may have to skip to reach its cursor.

        The listing can then skip them without reading them. One call reads at most `MAX_PACKS_PER_PAGE` packs, and
        returns False if more remain.
        """
        unknown = (pack for pack in self._listed(calls) if pack not in self._order and may_be_newer(pack))
        for pack in list(islice(unknown, MAX_PACKS_PER_PAGE)):
            self._open(pack)
        return next(unknown, None) is None

    def _listed(self, calls: bool) -> list[Pack]:
        return [*self.runs, *(self.calls if calls else ())]

    def _open(self, pack: Pack) -> list[Job]:
        jobs = sorted(self.jobs_in(pack), key=lambda job: -job.number)
        self._order[pack] = array("q", (job.number for job in jobs)), array("d", (job.start for job in jobs))
        return jobs

    def newest_first(self, is_due: Cursor, calls: bool) -> Iterator[tuple[Job, bool]]:
        """Yield `(run, ends_page)` for the packed runs, newest first, beginning at a listing's cursor.

        `ends_page` is True if too many packs have been read, so that the page should end before that run.
        """
        heap: list[tuple[int, int, Pack | Job]] = []
        for pack in self._listed(calls):
            highest: int | None = pack.last
            if pack in self._order:
                highest = next((it[0] for it in zip(*self._order[pack], strict=True) if is_due(*it)), None)
            if highest is not None:
                heap.append((-highest, len(heap), pack))
        heapify(heap)
        opened, pushed, has_begun = 0, len(heap), False
        while heap:
            item = heappop(heap)[2]
            if isinstance(item, Job):
                yield item, has_begun and opened > MAX_PACKS_PER_PAGE
                has_begun = True
                continue
            opened += 1
            for job in self._open(item):
                if is_due(job.number, job.start):
                    pushed += 1
                    heappush(heap, (-job.number, pushed, job))

    def erase(self, job: Job) -> None:
        """Hide a packed run at once, and delete it from its pack.

        If this batch may rewrite no more packs, the deletion is left to `go_on_erasing`.
        """
        packs = self.erasing[job.id] = self.calls if job.parent else self.runs
        self._recent.pop(job.id, None)
        if not packs.is_busy:
            self._rewrite(job.id, packs)

    def go_on_erasing(self) -> None:
        """Remove from their packs the runs that `erase` has only hidden so far.

        Stop when the current commit has reached its limit on rewriting packs.
        """
        while self.erasing:
            id, packs = next(iter(self.erasing.items()))
            if packs.is_busy:
                break
            self._rewrite(id, packs)

    def _rewrite(self, id: str, packs: Packs[PackedRun]) -> None:
        erased = [id]

        def is_meant(run: PackedRun) -> bool:
            if run.job.id in self.erasing:
                erased.append(run.job.id)
            return run.job.id in self.erasing

        for pack in packs.holding(short_id(id)):
            self._order.pop(pack, None)
            packs.remove_from(pack, is_meant)
        for each in erased:
            self.erasing.pop(each, None)

    def drop(self, pack: Pack) -> None:
        """Delete a pack with all its runs."""
        self._holder_of(pack).drop(pack)
        self._order.pop(pack, None)
        self._recent.clear()
