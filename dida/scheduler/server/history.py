"""Lists, shows and deletes runs, as one list of the open runs in memory and the ended ones in the archive."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from msgspec import to_builtins
from msgspec.structs import replace
from twisted.internet.task import coiterate

from dida.errors import NoSuchRun, Unavailable
from dida.protocols.wire.history import DELETED, ENDINGS, DeleteRuns, Entry, ListFailures, OperatorTimes
from dida.protocols.wire.messages import Ok, Request
from dida.protocols.wire.run_ids import is_run_id
from dida.protocols.wire.runs import GOING_ON, TASK_ID, ListRuns
from dida.scheduler.core import figures
from dida.scheduler.core.blobs import last_uses
from dida.scheduler.core.ended import Ended
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.executions import archived
from dida.scheduler.executions.archived import Position
from dida.scheduler.executions.failing_workers import MIN_FAILED_RUNS, FailedStep, usual_worker
from dida.scheduler.executions.run_index import listed, matches
from dida.scheduler.executions.run_view import RunView
from dida.scheduler.ledger.store.slices import finish
from dida.scheduler.server.archiving import Archiver
from dida.scheduler.server.blobs import Sweeper
from dida.scheduler.server.driver import Driver
from dida.scheduler.server.outboxes import OutboxControl

MAX_PAGE = 1000
"""The most runs in one reply; clients ask for the rest."""
MAX_RECORD_SEARCH_PAGE = 50
"""The page size limit when the archive is searched for runs that wrote a storage record.

Such a search has to read each run's steps.
"""
MAX_LOOKUPS_WITHOUT_YIELD = 100
"""The most archived runs that a listing looks up in memory without yielding to the reactor.

Each lookup may have to decompress another batch of ended runs.
"""


def _entry_named(archiver: Archiver, name: str, detail: bool = True) -> Entry | None:
    """Return the archive entry of the run called `name`, or None. Call this only through `Archiver.read`.

    `name` is first tried as a full or short run id. Unless it has the form of a run id, it is then tried as a task id,
    and the newest match is returned.
    """
    entry = archiver.archive.get(name, detail)
    if entry is not None or is_run_id(name):
        return entry
    found = archiver.archive.find(archived.search(ListRuns(tags={TASK_ID: name}), None), 1, detail)
    return found[0] if found else None


class History:
    """Answers the requests that list, show and delete runs, from memory and from the archive.

    Without an `archiver`, it uses only the runs in memory. `saved(id)` returns a Deferred that fires when that
    non-durable run is on disk. It returns None if there is nothing to wait for.
    """

    def __init__(
        self,
        machine: SchedulerMachine,
        driver: Driver,
        ended: Ended,
        archiver: Archiver | None,
        saved: Callable[[str], Any],
        sweeper: Sweeper,
        outboxes: OutboxControl,
    ) -> None:
        self._outboxes = outboxes
        self._sweeper = sweeper
        self.archiver = archiver
        self._machine = machine
        self._executions = machine.executions
        self._driver = driver
        self._ended = ended
        self._saved = saved

    async def answer(self, name: str, request: Request) -> Ok | None:
        """Answer a request about a run that is not in memory; None if it is not archived either."""
        if self.archiver is None:
            return None
        await self.archiver.flush()
        try:
            entry = await self.archiver.read(_entry_named, self.archiver, name)
        except Unavailable:
            if self.archiver.problem:  # clients must still learn that a plain run is lost, and start it again
                return None
            raise
        if entry is None:
            return None
        if entry.ending == DELETED:
            raise self._machine.no_such_run(entry.id, is_deleted=True)
        return archived.answer(entry, request, self._ended.wall())

    def may_be_deleted(self, run: RunView) -> bool:
        """Return True if a user may have deleted the run, although it is in memory.

        That can happen to a non-durable run that this scheduler has learned of from a worker. Workers are not told of
        deletions.
        """
        return self.archiver is not None and not run.durable and run.execution is not None and run.execution.adopted

    async def unless_deleted(self, run: RunView) -> RunView:
        """Return a current view of the run. Raises NoSuchRun if the archive has its tombstone."""
        if self.archiver is None or not self.may_be_deleted(run):
            return run
        with suppress(Unavailable):  # the run is erased as soon as the archive works again
            if await self._has_tombstone(run):
                raise NoSuchRun(run.id)
        if (current := self._executions.shown(run.id)) is None:
            raise NoSuchRun(run.id)
        return current

    async def _has_tombstone(self, run: RunView) -> bool:
        """Return True if the archive marks this run, and not an earlier one with its id, as deleted."""
        entry = await self.archiver.read(self.archiver.archive.get, run.id, False) if self.archiver else None
        return entry is not None and entry.ending == DELETED and entry.place >= archived.position(run.start, run.id)[0]

    async def listing(self, request: ListRuns) -> dict[str, Any]:
        """Return the JSON body of the reply to `runs`. If the archive is failing, list only the runs in memory."""
        if archiver := await self._working_archiver():
            return await self._merged(archiver, request)
        if request.cause and not request.from_:  # this refuses a prefix of several causes
            await self._scan(figures.failures(self._ended, request))
        if (first := self._executions.cursor(request.from_) if request.from_ else None) is None and request.from_:
            raise NoSuchRun(request.from_)
        return self._executions.listing(request, first) | self._memory_warning

    async def failures(self, request: ListFailures) -> Ok:
        """Answer the `failures` request with the failed runs, grouped by cause."""
        request = self._machine.with_whole_version(request).at(self._ended.wall())
        steps: dict[str, list[FailedStep]] = {}
        if archiver := await self._working_archiver():
            if request.version:
                await archiver.index_versions()
            search = archived.search(request, None)
            found = await archiver.read(archiver.archive.causes, search, self._ended.retried_jobs())
            frequent = [it["cause"] for it in found["failures"][: request.limit] if it["count"] >= MIN_FAILED_RUNS]
            if frequent and not request.brief:
                steps = await archiver.read(archiver.archive.failed_steps, search, frequent)
        else:
            found = await self._scan(figures.failures(self._ended, request, steps))

        catalog, workers = self._executions.catalog, self._machine.context.workers.reachable
        listed = found["failures"][: request.limit]
        groups = [each | usual_worker(steps.get(each["cause"], ()), catalog, workers) for each in listed]
        return Ok((), self.warning | found | {"failures": groups})

    async def operator_times(self, request: OperatorTimes) -> Ok:
        """Answer the `operator-times` request with statistics on how long each operator takes."""
        if archiver := await self._working_archiver():
            search = archived.search(ListRuns(since=request.since), None)
            retried = self._ended.retried_jobs()
            page = await archiver.read(archiver.archive.operator_times, search, request.cursor, retried)
            return Ok((), self.warning | to_builtins(page))
        if request.cursor:
            raise Unavailable("the archive of the earlier pages cannot be used any more: try again")
        return Ok((), await self._scan(figures.operator_times(self._ended, request)))

    async def _working_archiver(self) -> Archiver | None:
        """Wait for the archiver's pending writes, and return the archiver.

        Return None if it is missing or failing. Only the runs in memory can be used then.
        """
        if self.archiver is not None:
            await self.archiver.flush()
        if self._machine.election.active:
            self._machine.election.ledger()
        return None if self.archiver is None or self.archiver.problem else self.archiver

    @property
    def _memory_warning(self) -> dict[str, str]:
        problem = self.archiver.problem if self.archiver else ""
        return {"warning": f"archived runs are not listed: {problem}"} if problem else {}

    async def _scan(self, scan: figures.Scan) -> dict[str, Any]:
        """Run a scan over the runs in memory without blocking the reactor, and return the fields of the reply."""
        fields: dict[str, Any] = self._memory_warning

        def work() -> Iterator[None]:
            fields.update((yield from scan))

        await coiterate(work())
        if self._machine.election.active:  # a leader that was replaced meanwhile has skipped the durable runs
            self._machine.election.ledger()
        return fields

    async def _position_of(self, archiver: Archiver, name: str) -> Position:
        if run := self._executions.cursor(name):
            return archived.position(run.start, run.id or name)
        if entry := await archiver.read(archiver.archive.get, name):
            return entry.place, entry.id
        raise NoSuchRun(name)

    async def _merged(self, archiver: Archiver, request: ListRuns) -> dict[str, Any]:
        """Return one page of the listing that merges the open runs in memory with the archived runs.

        The open runs are read first, so a run that ends meanwhile is found twice rather than missed.
        """
        search = archived.search(request, await self._position_of(archiver, request.from_) if request.from_ else None)
        limit = min(request.limit, MAX_PAGE if request.record is None else MAX_RECORD_SEARCH_PAGE)
        found: dict[Position, dict[str, Any]] = {}
        unseen: list[Position] = []
        may_be_open = request.state in (None, GOING_ON) and request.phase not in ENDINGS and not request.cause
        if request.key is not None:  # it may also name a run that its submission has joined
            held: Any = self._executions.listing(request, None)["runs"]
            found = {at: it for it in held if (at := archived.position(it["start"], it["run"])) <= search.first}
        elif may_be_open and not isinstance(request, DeleteRuns):
            for looked, (at, run) in enumerate(self._ended.open_runs(request, search.first)):
                if at[0] < search.last:
                    break
                if looked == self._executions.max_looked or len(found) == limit:
                    unseen.append(at)
                    break
                if run is not None and matches(run, request):
                    found[at] = listed(run, request)

        await archiver.flush()
        if request.version:
            await archiver.index_versions()
        if adopted := [id for _, id in found if self._ended.is_adopted(id)]:
            ended = await self._ended_earlier(archiver, adopted)
            found = {at: run for at, run in found.items() if at[1] not in ended}
        entries = await archiver.read(archiver.archive.find, search, limit + 1, request.record is not None)
        unseen += [(entry.place, entry.id) for entry in entries[limit:]]
        kept = await self._kept(entries[:limit])
        for entry in entries[:limit]:
            if not self._ended.is_reopened(entry.id, entry.place):
                gone = {} if entry.id in kept else {"archived": True}
                found[entry.place, entry.id] = archived.listed(entry, request.record) | gone

        order = sorted(found, reverse=True)
        following = max([*unseen, *order[limit:]], default=None)
        if following:
            self._executions.note_cursor(following[1], archived.start_of(following))
        page = [found[at] for at in order if following is None or at > following]
        return {"runs": page, "dropped": self._executions.dropped} | ({"next": following[1]} if following else {})

    async def _ended_earlier(self, archiver: Archiver, adopted: Sequence[str]) -> set[str]:
        """Return the ids in `adopted` whose runs have already ended, according to the archive.

        `adopted` lists runs that this scheduler has learned of from workers. Such a run can seem unfinished after it
        has ended, because a worker reports the run first and its outcome later.
        """
        entries = await archiver.read(lambda: [archiver.archive.get(id, False) for id in adopted])
        return {entry.id for entry in entries if entry and not self._ended.is_reopened(entry.id, entry.place)}

    async def _kept(self, entries: Sequence[Entry]) -> set[str]:
        """Return the ids of the entries whose runs are still in memory."""
        kept: set[str] = set()

        def look_up() -> Iterator[None]:
            for entry in entries:
                if self._ended.get(entry.id):
                    kept.add(entry.id)
                yield

        if len(entries) > MAX_LOOKUPS_WITHOUT_YIELD:
            await coiterate(look_up())
        else:
            finish(look_up())
        return kept

    @property
    def warning(self) -> dict[str, str]:
        """The `warning` field for a reply while the archive is incomplete, or else an empty dict."""
        return {"warning": self.archiver.incomplete} if self.archiver and self.archiver.incomplete else {}

    async def delete(self, request: DeleteRuns) -> Ok:
        """Delete one page of ended runs, together with their calls and epilogues.

        Runs are deleted from memory before the archive, so that no retry can restart them.

        If there are too many called runs, this deletes only some of the called runs. The client then asks for the same
        page again.
        """
        page = await self._to_delete(request)
        places = self._ended.deletable(page["runs"])
        if page["runs"] and (surplus := self._ended.surplus_calls(places)):
            await self._erase_from_ledger(surplus, request)
            return Ok((), {"deleted": 0, "next": request.from_})
        if page["runs"] and self.archiver is None:  # after a crash, only their flows lead to the remaining calls
            for some in self._ended.calls_in_rounds(places):
                await self._erase_from_ledger(some, request)

        orphans = request.is_everything and "next" not in page
        calls, complete = await self._archived_calls(list(places), orphans)
        # Their SQL rows go first: after a recovery has lost the tombstones, an outbox row could be resent.
        in_ledger = self._ended.descendants(places, orphans and self.archiver is None) if complete else {}
        ended = [id for id in places | calls | in_ledger if not self._ended.is_open(id)]
        await self._outboxes.erase(ended, request.deadline)
        uses = await self.archiver.read(self.archiver.archive.blobs, [*places, *calls]) if self.archiver else {}
        if self._machine.election.active:
            self._machine.election.ledger()
        if any(self._ended.is_reopened(id, place) for id, place in places.items()):
            return await self.delete(request)  # one was retried meanwhile, and needs its calls

        calls = {id: place for id, place in calls.items() if not self._ended.is_open(id)}
        erased = places | calls | self._ended.descendants(places, orphans and self.archiver is None)
        uses |= last_uses(self._machine, erased)
        self._ended.erase(erased)
        if erased and self._machine.term is not None:
            await self._driver.run(self._machine.requests.await_erasure(request))
        for id in places:
            if (saving := self._saved(id)) is not None:
                await saving

        if self.archiver is not None:
            now = round(self._ended.wall() * 1000)
            inner_first = reversed((erased if complete else calls).items())  # a call is found through its flow
            await self.archiver.spread([Entry(id, place, DELETED, 0, now) for id, place in inner_first])
        await self._sweeper.erase(uses, parts_too=True)
        if not complete:
            return Ok((), {"deleted": 0, "next": request.from_})
        following = {"next": page["next"]} if "next" in page else {}
        deleted = len(places.keys() - page.get("deleted_before", ()))
        return Ok((), {"deleted": deleted, **following, **self._ended.left_open(erased), **self.warning})

    async def _erase_from_ledger(self, calls: dict[str, int], request: DeleteRuns) -> None:
        """Delete the runs in `calls` from the ledger, the scheduler's table of durable runs.

        The workflows that called these runs are not deleted yet. They are still needed to find their remaining calls,
        including archived ones.
        """
        await self._outboxes.erase(list(calls), request.deadline)
        self._machine.election.ledger()
        uses = last_uses(self._machine, calls)
        self._ended.erase(calls)
        await self._driver.run(self._machine.requests.await_erasure(request))
        await self._sweeper.erase(uses, parts_too=True)

    async def _to_delete(self, request: DeleteRuns) -> dict[str, Any]:
        """Return the listing of the runs that a request names or matches."""
        request = replace(self._machine.with_whole_version(request), limit=min(request.limit, MAX_PAGE))
        entries: Sequence[Entry | None] = [None] * len(request.runs)
        if (archiver := self.archiver) is not None:
            await archiver.flush()
            if archiver.problem:
                raise Unavailable(f"archived runs cannot be deleted: {archiver.problem}")
            if archiver.is_copying:
                raise Unavailable(f"{archiver.incomplete}: try again later")
            ids = [self._machine.run_id(name) for name in request.runs]
            entries = await archiver.read(lambda: [_entry_named(archiver, id, False) for id in ids])
        if not request.runs:
            return await self._with_unarchived(request, await self.listing(request))
        named = zip(request.runs, entries, strict=True)
        return {"runs": [run for name, entry in named for run in self._ended.named(name, entry)]}

    async def _with_unarchived(self, request: DeleteRuns, page: dict[str, Any]) -> dict[str, Any]:
        """Add to the last page of a deletion the runs that are still in memory, and that the archive has dropped.

        `deleted_before` names those of them that are in memory only because a worker has reported them again.
        """
        if self.archiver is None or "next" in page or request.key is not None:
            return page
        archived_since = await self.archiver.read(self.archiver.archive.oldest_ends)
        found = {run["run"]: run for run in page["runs"]}
        more: dict[str, object] = {}
        adopted: list[RunView] = []

        def search() -> Iterator[None]:
            for view in self._ended.unarchived(request, archived_since):
                if view is None:
                    yield
                elif view.id not in found and self._ended.deletable([run := listed(view, request)]):
                    found[view.id] = run
                    if self.may_be_deleted(view):
                        adopted.append(view)
                    if len(found) >= len(page["runs"]) + MAX_PAGE:
                        more["next"] = request.from_  # those that are deleted now will not be found again
                        return

        for _ in (work := search()):  # usually it ends without a pause
            await coiterate(work)
        deleted_before = [view.id for view in adopted if await self._has_tombstone(view)]
        return page | more | {"runs": list(found.values()), "deleted_before": deleted_before}

    async def _archived_calls(self, flows: list[str], orphans: bool) -> tuple[dict[str, int], bool]:
        """Find the archived calls and epilogues of the runs in `flows`, and those of these in turn.

        Return a map from run id to archive position, and a flag that is True if all such runs were found.

        With `orphans`, also include called runs whose workflow is gone. For example, a failed run is stored for longer
        than its workflow.
        """
        if (archiver := self.archiver) is None:
            return {}, True
        calls, complete = await archiver.read(archiver.archive.descendants, flows)
        if not (complete and orphans):
            return calls, complete
        lost = [id for id in await archiver.read(archiver.archive.lost_flows) if self._ended.get(id) is None]
        return await archiver.read(archiver.archive.descendants, [*flows, *lost])
