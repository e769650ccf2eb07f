"""A new leader's archive catches up through the ledger's packs, and reads only those that it lacks."""

from copy import copy
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import json
from msgspec.structs import replace
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.task import Clock

import dida
from dida.base.addresses import Address
from dida.protocols.wire.backups import BackupHistory
from dida.protocols.wire.grammar import structure, unstructure
from dida.protocols.wire.history import DELETED, DeleteRuns, Entry, OperatorTimes, StoredEntry
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.records import Assignment
from dida.protocols.wire.runs import GOING_ON, ListRuns, Result
from dida.scheduler.archive.history import Archive
from dida.scheduler.core import ended, figures
from dida.scheduler.core.effects import RunEnded
from dida.scheduler.core.ended import Ended, mark_of
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.store import packs
from dida.scheduler.ledger.store.slices import finish
from dida.scheduler.server import archiving, backups, history


@dida.operator
def double(number: int) -> int:
    if number < 0:
        raise ValueError("negative")
    return 2 * number


@dida.flow
async def inner(flow, number: int) -> int:
    return await flow.call(double, number)


@dida.flow
async def outer(flow, number: int) -> int:
    try:
        await flow.call(double, -1)
    except dida.StepFailed:
        return await flow.call(inner, number)


class System:
    """A leader that packs three runs at a time, and archivers whose threads are the test's own."""

    def __init__(self, client, folder, monkeypatch):
        self.client, self.scheduler = client, client.system.durable
        self.clock, self.ended = Clock(), Ended(self.scheduler.machine)
        self.leader = None
        """The archiver that hears of ended runs, and that the others copy."""
        self.read, self.archives = [], []
        self.before = lambda method: None
        self._folders = (folder / str(number) for number in count())
        environment = self.scheduler.machine.election.environment
        environment.pack_rows, environment.loose_rows = 3, 0
        runs_in = self.ended.runs_in
        self.ended.runs_in = lambda pack: self.read.append(pack) or runs_in(pack)
        monkeypatch.setattr(self.scheduler.machine.term, "_perform", self._on_effect)
        monkeypatch.setattr(archiving, "deferToThreadPool", self._in_thread)
        monkeypatch.setattr(archiving, "ConnectionPool", lambda reactor, recorder: SimpleNamespace(ask=self._ask))

    def _on_effect(self, effect):
        if not isinstance(effect, RunEnded):
            self.scheduler._perform(effect)
        elif self.leader:
            self.leader.add(effect.run)

    def _in_thread(self, reactor, pool, method, *arguments):
        held = self.before(method.__name__)
        if isinstance(held, Deferred):
            return held.addCallback(lambda _: method(*arguments))
        return maybeDeferred(method, *arguments)

    async def _ask(self, host, port, request, timeout):
        return Ok((), unstructure(self.leader.archive.changes(request.archive, request.cursors)))

    def archiver(self, archive=None):
        if archive is None:
            (folder := next(self._folders)).mkdir()
            self.archives.append(archive := Archive(folder, 86_400, 2**30))
        return archiving.Archiver(self.clock, archive, self.ended, list)

    def tick(self, archiver):
        self.clock.advance(archiving.SYNC_INTERVAL_SECONDS)
        archiver.tick(self.clock.seconds())
        assert not archiver.problem
        return archiver

    def run(self, runs, operator=double):
        ids = [self.client.options(durable=True).submit(operator, number).id for number in range(runs)]
        self.scheduler.settle()
        return ids

    def is_packed(self, id):
        return id not in self.scheduler.ledger.jobs.all and self.ended.get(id) is not None


@pytest.fixture
def it(dida_client, tmp_path, monkeypatch):
    system = System(dida_client, tmp_path, monkeypatch)
    yield system
    for archive in system.archives:
        archive.close()


def ids_in(archiver):
    return {each.id for each in archiver.archive.changes("test", {})["entries"] if each.ending != DELETED}


def test_an_empty_archive_gets_packed_runs_as_they_were_when_they_ended(it):
    it.leader = it.tick(it.archiver())
    runs = it.run(3, outer) + it.run(7)
    it.tick(it.leader)
    assert it.is_packed(runs[0])
    it.scheduler.crash()
    late = it.tick(it.archiver())
    assert ids_in(late) == ids_in(it.leader) > set(runs)
    for id in ids_in(late):
        assert late.archive.get(id) == it.leader.archive.get(id)
    assert not (late.incomplete or late.is_copying)
    it.read.clear()
    it.tick(it.archiver(late.archive))
    assert not it.read


def test_neither_a_leader_nor_its_restart_reads_the_packs_of_its_term(it):
    it.leader = it.tick(it.archiver())
    for _ in range(2):
        it.run(4)
        it.run(2, outer)
        it.tick(it.leader)
    it.scheduler.crash()
    it.tick(it.archiver(it.leader.archive))
    assert {pack.kind for pack in it.ended.packs({})} == {"Run", "Call"}
    assert not it.read


def test_a_pack_is_marked_once(it):
    it.leader = it.archiver()
    for _ in range(2):  # by the catch-up, and then as it is made
        it.run(3)
        it.tick(it.leader)
        called = []
        it.before = called.append
        it.tick(it.leader)
        assert "mark_packs" not in called


def test_a_later_term_marks_the_packs_that_reuse_a_number(it):
    runs = it.run(6)
    it.leader = it.tick(it.archiver())
    it.client.delete_runs(*runs)
    it.scheduler.crash()
    it.scheduler.machine.term._perform = it._on_effect
    it.leader.catch_up()
    it.tick(it.leader)
    it.run(3)
    it.tick(it.leader)
    it.read.clear()
    it.tick(it.archiver(it.leader.archive))
    assert [pack.number for pack in it.ended.packs({})] == [1]
    assert not it.read


def test_a_standby_reads_only_the_packs_that_were_made_while_it_was_away(it):
    it.leader, standby = it.tick(it.archiver()), it.tick(it.archiver())
    runs = it.run(6)
    it.tick(it.leader)
    Deferred.fromCoroutine(standby._pull(Address("leader", 1)))
    copied = len(it.ended.packs({}))
    runs += it.run(6)
    it.tick(it.leader)
    it.scheduler.crash()
    standby.catch_up()
    it.tick(standby)
    assert ids_in(standby) == set(runs)
    assert it.read[::-1] == it.ended.packs({})[copied:] != []


def test_runs_that_are_packed_while_the_archiver_is_overloaded_are_not_skipped(it, monkeypatch):
    it.leader = it.tick(it.archiver())
    monkeypatch.setattr(archiving, "MAX_PENDING_BYTES", 1)
    runs = it.run(6)
    assert ids_in(it.tick(it.leader)) == set(runs)


def test_a_pack_is_not_marked_if_its_runs_could_not_be_written(it, logged_errors):
    def fail(method):
        if method == "put":
            raise dida.errors.Unavailable("the disk is full")

    it.leader = it.tick(it.archiver())
    runs, it.before = it.run(3), fail
    it.leader.tick(it.clock.seconds() + archiving.SYNC_INTERVAL_SECONDS)
    assert it.leader.problem and logged_errors.pop()
    it.before = lambda method: None
    assert ids_in(it.tick(it.archiver(it.leader.archive))) == set(runs)


def test_a_file_that_is_moved_away_is_filled_again(it):
    it.leader = it.tick(it.archiver())
    runs = it.run(3)
    it.tick(it.leader)
    runs += it.run(3)

    def move(method):
        if method == "mark_packs" and not it.read:
            for file in it.leader.archive.path.parent.iterdir():
                file.unlink()

    it.before = move
    assert ids_in(it.tick(it.leader)) == set(runs)


def test_a_run_that_is_packed_during_the_catch_up_is_archived(it):
    (run,) = it.run(1)
    it.before = lambda method: method == "missing" and not it.is_packed(run) and it.run(2)
    assert run in ids_in(it.tick(it.archiver()))
    assert it.is_packed(run)


def test_a_pack_is_not_marked_if_the_term_ends_while_it_is_read(it, monkeypatch):
    runs, archiver = it.run(3), it.archiver()
    with monkeypatch.context() as patch:

        def depose(method):
            if method == "missing" and it.read:
                patch.setattr(it.scheduler.machine, "term", None)
                archiver.catch_up()

        it.before = depose
        it.tick(archiver)
    it.before = lambda method: None
    assert ids_in(it.tick(archiver)) == set(runs)


def test_requests_stop_waiting_for_a_long_catch_up_and_are_warned(it):
    runs, archiver, held = it.run(12), it.archiver(), []
    it.ended.all = list
    runs = set(filter(it.is_packed, runs))
    it.before = lambda method: method == "missing" and (held.append(Deferred()) or held[-1])
    flushed = Deferred.fromCoroutine(archiver.flush())
    held.pop().callback(None)
    assert not flushed.called
    it.clock.advance(archiving.CATCH_UP_WAIT_SECONDS)
    held.pop().callback(None)
    assert flushed.called
    assert archiver.incomplete and archiver.is_copying
    assert ids_in(archiver) == {run.id for pack in it.ended.packs({})[-2:] for run in it.ended.runs_in(pack)}
    while held:
        held.pop().callback(None)
    assert ids_in(archiver) == set(runs)
    assert not (archiver.incomplete or archiver.is_copying)


def test_a_backup_is_told_that_the_catch_up_advances(it):
    it.run(12)
    archiver, held, refusals = it.archiver(), [], []
    it.ended.all = list
    it.before = lambda method: method == "missing" and (held.append(Deferred()) or held[-1])
    for _ in range(2):
        Deferred.fromCoroutine(backups.history_page(archiver, BackupHistory({}))).addErrback(refusals.append)
    it.clock.advance(archiving.CATCH_UP_WAIT_SECONDS)
    while held:
        held.pop().callback(None)
    assert [refusal.value.object for refusal in refusals] == [{"progress": 1}, {"progress": 2}]


def test_each_page_of_a_copy_counts_as_progress(it):
    it.leader = it.tick(it.archiver())
    it.run(2)
    it.tick(it.leader)
    standby = it.tick(it.archiver())
    before = standby.progress
    Deferred.fromCoroutine(standby._pull(Address("leader", 1)))
    assert standby.progress == before + 1


def test_a_deleted_run_is_marked_as_such_for_clients(it):
    it.leader, replies = it.tick(it.archiver()), []
    (run,) = it.run(1)
    driver = Mock(run=AsyncMock(side_effect=lambda work: it.scheduler.answer(lambda: work)))
    server = history.History(
        it.scheduler.machine, driver, it.ended, it.leader, lambda id: None, AsyncMock(), AsyncMock()
    )
    Deferred.fromCoroutine(server.delete(DeleteRuns(runs=(run,))))
    Deferred.fromCoroutine(server.answer(run, Result(run))).addErrback(replies.append)
    assert replies[0].value.object == {"deleted": True}


@pytest.mark.parametrize("by_id", [False, True])
def test_an_archived_run_stays_ended_while_its_worker_reports_it_again(it, by_id):
    archiver, machine = it.tick(it.archiver()), it.scheduler.machine
    driver = Mock(run=AsyncMock(side_effect=lambda work: it.scheduler.answer(lambda: work)))
    server = history.History(machine, driver, it.ended, archiver, lambda id: None, AsyncMock(), AsyncMock())

    def answer(coroutine):
        return Deferred.fromCoroutine(coroutine).result

    def listed(**filters):
        return [(run["run"], run["state"]) for run in answer(server.listing(ListRuns(**filters)))["runs"]]

    def adopt(id, start):
        chain = [Assignment("double", 0, "w1", "localhost", 1)]
        run = ExecutionRecord(id, "1", chain, 0.0, 60.0, {}, {}, start=start, adopted=True)
        machine.executions.add(run)
        return run

    ended, restarted = adopt("r1-Xk3fQa", 100.0), adopt("r2-Xk3fQa", 200.0)
    earlier = [replace(ended, state="done"), replace(restarted, state="done", start=150.0)]
    archiver.archive.put([it.ended.entry(run) for run in earlier])
    assert listed() == [(restarted.id, GOING_ON), (ended.id, "done")]
    assert listed(state=GOING_ON) == [(restarted.id, GOING_ON)]

    request = DeleteRuns(runs=(ended.id,)) if by_id else DeleteRuns(all=True)
    assert answer(server.delete(request)).object == {"deleted": 1}
    assert listed() == [(restarted.id, GOING_ON)]


def test_a_deleted_run_that_its_worker_has_reported_again_is_not_counted_twice(it):
    it.leader = it.tick(it.archiver())
    run = it.client.submit(double, 1).id
    it.client.advance(1)
    it.ended.get(run).adopted = True
    entry = it.ended.entry(it.ended.get(run))
    it.tick(it.leader).archive.put([Entry(run, entry.place, DELETED, 0, entry.ended)])
    assert delete(it, all=True) == {"deleted": 0}
    assert it.ended.get(run) is None


def test_a_tombstone_erases_the_run_from_a_pack_that_is_not_read(it, monkeypatch):
    monkeypatch.setattr(archiving, "BATCH", 1)
    runs = list(filter(it.is_packed, it.run(9)))[:6]
    archive = it.tick(it.archiver()).archive
    archive.put([Entry(id, archive.get(id).place, DELETED, 0, archive.get(id).ended) for id in runs[1::3]])
    it.tick(it.archiver(archive))
    it.run(1)
    it.scheduler.crash()
    assert [it.is_packed(id) for id in runs] == [True, False, True] * 2


def test_a_pack_with_a_reused_id_has_another_mark(it):
    it.run(3)
    (pack,) = it.ended.packs({})
    for name, value in (("index", pack.index[::-1]), ("time", pack.time + 1)):
        setattr(other := copy(pack), name, value)
        assert mark_of(other) != mark_of(pack)


def test_a_packed_run_is_kept_but_not_as_it_was_before_a_retry(it):
    run = it.ended.get(it.run(3)[0])
    assert it.ended.has(copy(run)) and not it.ended.is_open(run.id)
    (earlier := copy(run)).phase = "failed"
    assert not it.ended.has(earlier)


def test_deleting_a_packed_flow_deletes_its_packed_and_its_failed_calls(it):
    first, second = it.run(2, outer)
    it.run(6)
    assert it.is_packed(first)
    calls, spared = (list(it.ended.descendants([id], False)) for id in (first, second))
    assert sorted(map(it.is_packed, calls)) == [False, True, True]
    assert all(it.ended.get(id).parent in [first, *calls[:at]] for at, id in enumerate(calls))
    assert it.client.delete_runs(first) == 1
    assert not any(map(it.ended.get, [first, *calls]))
    assert not it.ended.descendants([], orphans=True)
    it.scheduler.ledger.jobs.erase(it.ended.get(second))
    assert set(it.ended.descendants([], orphans=True)) == set(spared)


@pytest.mark.parametrize("has_archive", [False, True])
def test_a_flow_with_many_calls_is_deleted_in_rounds(it, monkeypatch, has_archive):
    monkeypatch.setattr(ended, "MAX_ERASED_CALLS", 2)
    (flow,) = it.run(1, outer)
    it.run(6)
    family, replies, left = [flow, *it.ended.descendants([flow], False)], [], []
    request, archiver = DeleteRuns(runs=(flow,)), it.tick(it.archiver())
    driver = Mock(run=AsyncMock(side_effect=lambda work: it.scheduler.answer(lambda: work)))
    outboxes = AsyncMock()
    server = history.History(it.scheduler.machine, driver, it.ended, archiver, lambda id: None, AsyncMock(), outboxes)
    for _ in range(2):
        if has_archive:
            Deferred.fromCoroutine(server.delete(request)).addBoth(replies.append)
        else:
            replies.append(it.scheduler.answer(lambda: it.ended.delete(request)))
        left.append(sum(it.ended.get(id) is not None for id in family))
    assert [reply.object for reply in replies] == [{"deleted": 0, "next": request.from_}, {"deleted": 1}]
    assert left == [2, 0]
    if has_archive:
        assert len(outboxes.erase.await_args_list[0].args[0]) == 2
        assert ids_in(archiver).isdisjoint(family)


@pytest.mark.parametrize("commits", [0, 1, 2])
def test_without_an_archive_a_deletion_that_a_crash_cuts_short_can_be_repeated(it, monkeypatch, commits):
    """Calls are then found only through their flows, and a batch rewrites only a few packs."""
    monkeypatch.setattr(packs, "MAX_REWRITES", 1)
    flows = it.run(3, outer)
    it.run(6)
    family, machine, calls = [*flows, *it.ended.descendants(flows, False)], it.scheduler.machine, count()

    def commit(work):
        if next(calls) != commits:
            return it.scheduler.answer(lambda: work)
        machine.term.ledger.jobs.packed.erasing.clear()  # only the first batch is written
        it.scheduler.answer(lambda: work)
        it.scheduler.crash()
        raise dida.errors.Unavailable("the leader has crashed")

    driver = Mock(run=AsyncMock(side_effect=commit))
    server = history.History(machine, driver, it.ended, None, lambda id: None, AsyncMock(), AsyncMock())
    replies = []
    for _ in range(2):
        Deferred.fromCoroutine(server.delete(DeleteRuns(operator="outer"))).addBoth(replies.append)
    assert not any(map(it.ended.get, family))
    assert replies[0].check(dida.errors.Unavailable) and isinstance(replies[1], Ok)


@dida.task(queue="alerts")
def alert(failure: dida.Failure) -> None: ...


@dida.task
def notify() -> None: ...


@dida.task(on_failure=alert)
def charge() -> None:
    notify.enqueue()
    raise dida.NonRetryable("declined")


def delete(it, **filters):
    """Delete runs through the leader's archive, and return the fields of the reply."""
    driver = Mock(run=AsyncMock(side_effect=lambda work: it.scheduler.answer(lambda: work)))
    server = history.History(
        it.scheduler.machine, driver, it.ended, it.leader, lambda id: None, AsyncMock(), AsyncMock()
    )
    return Deferred.fromCoroutine(server.delete(DeleteRuns(**filters))).result.object


def test_an_archived_hook_goes_with_its_run_but_a_sent_task_stays_even_if_it_is_sensitive(it, monkeypatch):
    monkeypatch.setattr(notify.__dida__, "spec", replace(notify.__dida__.spec, sensitive=True))
    it.leader = it.tick(it.archiver())
    run = charge.enqueue()
    it.client.advance(1)
    (sent,) = it.client.runs(operator=notify).runs
    assert len(ids_in(it.tick(it.leader))) == 3
    assert delete(it, runs=(run.id,)) == {"deleted": 1}
    assert ids_in(it.leader) == {sent.run}


def test_a_deletion_from_the_archive_names_an_open_hook(it):
    it.leader = it.tick(it.archiver())
    it.client.set_queue("alerts")
    it.client.pause_queue("alerts")
    run = charge.enqueue()
    it.client.advance(1)
    (hook,) = it.client.runs(operator=alert).runs
    assert delete(it, runs=(run.id,)) == {"deleted": 1, "open": [hook.run]}


@pytest.mark.parametrize("is_durable", [False, True])
def test_of_the_runs_that_the_archive_has_dropped_only_those_that_match_are_deleted(it, is_durable):
    it.leader = it.tick(it.archiver())
    runs = [it.client.options(durable=is_durable, tags={"customer": each}).submit(double, 1).id for each in "78"]
    it.client.advance(1)
    it.tick(it.leader).archive.trim(it.ended.wall() + 2 * 86_400)
    assert not ids_in(it.leader)
    assert delete(it, tags={"customer": "7"}) == {"deleted": 1}
    assert [run.run for run in it.client.runs().runs] == runs[1:]


def test_the_calls_of_a_failed_flow_are_not_erased_before_it(it, monkeypatch):
    @dida.flow
    async def failing(flow, number: int) -> None:
        await flow.call(double, -1)

    monkeypatch.setattr(ended, "MAX_ERASED_CALLS", 1)
    assert not it.ended.surplus_calls(it.run(1, failing))


def test_calls_that_are_not_packed_are_erased_in_one_batch_with_their_flow(it):
    it.scheduler.machine.election.environment.loose_rows = 100
    assert not it.ended.calls_in_rounds(it.run(1, outer))


def test_packed_runs_count_for_the_times_without_an_archive(it):
    it.run(7)
    pages = []

    def scan():
        pages.append((yield from figures.operator_times(it.ended, OperatorTimes())))

    finish(scan())
    (times,) = pages[0]["operators"].values()
    assert sum(times["running"].values()) == 7


@pytest.mark.parametrize("at_once", [1, 100])
def test_a_list_does_not_call_packed_runs_archived(it, monkeypatch, at_once):
    paused = []
    monkeypatch.setattr(history, "MAX_LOOKUPS_WITHOUT_YIELD", at_once)
    monkeypatch.setattr(history, "coiterate", lambda work: maybeDeferred(paused.extend, work))
    runs, archiver = it.run(3), it.archiver()
    it.tick(archiver)
    it.scheduler.ledger.jobs.erase(it.ended.get(runs[0]))
    lists, pages = history.History(it.scheduler.machine, None, it.ended, archiver, None, None, None), []
    Deferred.fromCoroutine(lists.listing(ListRuns())).addBoth(pages.append)
    assert [run.get("archived") for run in pages[0]["runs"]] == [None, None, True]
    assert len(paused) == (3 if at_once == 1 else 0)


def test_details_are_compressed(it):
    it.run(1)
    db = it.tick(it.archiver()).archive.open()
    assert db.execute("SELECT typeof(detail) FROM runs").fetchall() == [("blob",)]


def test_a_damaged_detail_is_asked_for_again_instead_of_stored(it, monkeypatch):
    async def ask(host, port, request, timeout):
        page = json.decode(json.encode(it.leader.archive.changes(request.archive, request.cursors, request.stored)))
        if request.stored:
            entries = structure(page["entries"], list[StoredEntry])
            page["entries"] = [replace(entry, detail="", compressed="ff") for entry in entries]
        return Ok((), json.decode(json.encode(page)))

    it.leader = it.tick(it.archiver())
    (run,) = it.run(1)
    it.tick(it.leader)
    monkeypatch.setattr(it, "_ask", ask)
    standby = it.archiver()
    standby.archive.open()  # an archiver pulls only once its file exists
    Deferred.fromCoroutine(standby._pull(Address("leader", 1)))
    assert standby.archive.get(run).detail == it.leader.archive.get(run).detail
