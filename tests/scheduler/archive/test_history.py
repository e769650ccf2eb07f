"""The archive of ended runs."""

import sqlite3

import pytest
from msgspec.structs import replace

from dida.base.records import Access
from dida.base.versions import Version
from dida.errors import NoSuchRun, Unavailable, UserError
from dida.protocols.wire.durable import Tree
from dida.protocols.wire.history import DELETED, Entry
from dida.protocols.wire.records import Assignment, Step
from dida.protocols.wire.runs import ListRuns, Result
from dida.scheduler.archive.history import SPARED_SUCCESSES, Archive
from dida.scheduler.executions import archived
from dida.scheduler.executions.run_view import RunView
from dida.supervisor.backup import history_backup
from tools.harness.history import order

NOW = 1.8e9


@pytest.fixture
def archive(tmp_path):
    made = []

    def make(max_bytes=2**31):
        (folder := tmp_path / str(len(made))).mkdir()
        made.append(Archive(folder, 1000, max_bytes))
        made[-1].open()
        return made[-1]

    yield make
    for each in made:
        each.close()


def found(archive, **filters):
    return [it.id for it in archive.find(archived.search(ListRuns(**filters), None), 100_000)]


def copy(source, target):
    count, more = 0, True
    while more:
        page = source.changes(target.name, target.cursors())
        target.put(page["entries"], page["archive"], page["cursor"])
        count, more = count + len(page["entries"]), page["more"]
    return count


def test_filters_combine_and_the_newest_come_first(archive):
    (it := archive()).put(entries := [order(n, NOW + n) for n in range(5)])
    ids = [each.id for each in entries]
    assert found(it) == found(it, tags={"region": "eu"}, operator="ship", queue="default") == ids[::-1]
    assert found(it, tags={"region": "eu", "order": "3"}) == [ids[3]]
    assert found(it, since=NOW + 1, until=NOW + 3) == [ids[2], ids[1]]
    assert found(it, state="failed") == found(it, state="running") == found(it, tags={"region": "e"}) == []


@pytest.mark.parametrize("step", [1, -1])
def test_the_newest_generation_wins_and_a_tombstone_beats_it(archive, step):
    """In either order, and whatever the clocks say."""
    failed = replace(order(1, NOW), ending=2)
    done = replace(failed, ending=0, generation=1, ended=failed.ended - 5)
    it = archive()
    for entry in [failed, done][::step]:
        it.put([entry])
    assert (found(it, state="failed"), found(it, state="done")) == ([], [done.id])
    it.put([Entry(done.id, done.place, DELETED, 0, 0)])
    assert it.put([done]) == {done.id: done.place}
    assert found(it) == []
    it.put([order(1, NOW + 1)])
    assert found(it) == [done.id], "a later run may have the same id"


def test_each_entry_is_copied_once_and_not_back(archive, monkeypatch):
    monkeypatch.setattr("dida.scheduler.archive.history.PAGE_BYTES", 2**15)
    a, b, replacement = archive(), archive(), archive()
    a.put([order(n, NOW) for n in range(250)])
    assert (copy(a, b), copy(a, b), copy(b, a), copy(b, replacement)) == (250, 0, 0, 250)
    assert found(replacement) == found(a)


def test_old_runs_expire(archive):
    (it := archive()).put([order(1, NOW - 1001), young := order(2, NOW - 999)])
    it.trim(NOW)
    assert found(it) == [young.id]
    assert it.open().execute("SELECT count(*) FROM terms").fetchone() == (len(young.terms),)


def test_a_full_archive_drops_failures_last(archive):
    it = archive(2**19)
    for at in range(0, 2000, 100):
        it.put([replace(order(n, NOW + n), ending=2 * (n < 100)) for n in range(at, at + 100)])
        it.trim(NOW)
    assert len(found(it, state="failed")) == 100
    assert SPARED_SUCCESSES <= len(found(it, state="done")) < 1000
    it.close()
    assert it.path.stat().st_size < 1.5 * 2**19


def test_a_lower_limit_is_reached_without_much_free_space(archive, monkeypatch):
    """The limit is often lowered because the disk is nearly full, so the log must not hold all that is dropped."""
    monkeypatch.setattr("dida.scheduler.archive.history.MAX_EXPIRED_PER_TRIM", 20)
    (it := archive(2**18)).put([order(n, NOW + n) for n in range(7000)])
    it.close()
    (pages,) = it.open().execute("PRAGMA wal_autocheckpoint").fetchone()
    it.open().execute(f"PRAGMA wal_autocheckpoint = {pages // 5}")  # in proportion to this small archive
    it.trim(NOW)
    assert len(found(it)) < 500
    assert it.path.with_suffix(".sqlite-wal").stat().st_size < it.path.stat().st_size / 2


def test_a_cut_output_is_shown_but_never_returned_as_the_result(archive):
    step = Step("a", "w1", "é" * 100_000, 1.0, NOW, records=(Access("written", "k\0", Version(1, 1)),))
    run = RunView("r1-a", NOW, "done", "done", "x\0" * 9000, [Assignment("a", 0, "w1", "", 0)] * 900, [step] * 90)
    (it := archive()).put([archived.entry_of(run, 0, NOW, keyed=False)])
    entry = it.get("r1-a")
    assert len(entry.detail.encode()) <= archived.MAX_DETAIL_BYTES
    assert found(it, record="k\0") == ["r1-a"]
    assert len(archived.listed(entry, "k\0")["wrote"]) == 90
    with pytest.raises(NoSuchRun) as caught:
        archived.answer(entry, Result("r1-a"), NOW)
    assert caught.value.object["output"].endswith("[cut from 100,000 characters]")


def test_a_damaged_file_is_named(tmp_path):
    (tmp_path / "history.sqlite").write_text("no database" * 100)
    with pytest.raises(Unavailable, match=r"history\.sqlite: file is not a database"):
        Archive(tmp_path, 1, 1).open()


def test_a_large_tree_costs_neither_the_output_nor_the_failed_calls():
    call = {"kind": "call", "name": "pay", "run": "r0-" + "x" * 14, "input": "i" * 80, "start": NOW, "end": NOW}
    calls = [call | {"number": n, "phase": "failed" if n >= 900 else "done"} for n in range(1000)]
    step = Step("a", "w1", "o" * 3000, 1.0, NOW)
    run = RunView("r1-a", NOW, "done", "done", "i" * 3000, [Assignment("a", 0, "w1", "", 0)], [step])
    entry = archived.entry_of(run, 0, NOW, False, {"children": calls})
    assert len(entry.detail.encode()) <= archived.MAX_DETAIL_BYTES
    reply = archived.answer(entry, Result("r1-a"), NOW)
    assert (reply.words[1], reply.object["input"]) == ("o" * 3000, "i" * 3000)
    assert len(archived.answer(entry, Tree("r1-a", limit=1000, phase="failed"), NOW).object["children"]) == 100


def test_cutting_ends_when_nothing_is_left_to_cut():
    after = {f"stream-{n}": n for n in range(20_000)}
    run = RunView("r1-a", NOW, "done", "done", "", [Assignment("a", 0, "w1", "", 0)], [], after=after)
    assert archived.entry_of(run, 0, NOW, False).id == "r1-a"


def test_a_large_family_is_found_in_parts_that_leave_no_call_without_its_flow(archive, monkeypatch):
    monkeypatch.setattr("dida.scheduler.archive.history.MAX_CALLS", 4)
    family = [order(0, NOW)]
    for n in range(1, 40):
        family.append(order(n, NOW, family[(n - 1) // 3].id))
    (it := archive()).put(family)
    complete = False
    while not complete:
        calls, complete = it.descendants([family[0].id])
        assert 0 < len(calls) <= 3 * 4
        it.put([Entry(id, place, DELETED, 0, 0) for id, place in calls.items()])
        assert it.lost_flows() == []
    assert found(it, operator="ship") == [family[0].id]


def without_functions(monkeypatch, names):
    """Make SQLite refuse those functions, as a build does that lacks them."""
    connect = sqlite3.connect

    def authorize(action, first, name, *rest):
        return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_FUNCTION and name in names else sqlite3.SQLITE_OK

    def limited(*arguments, **options):
        db = connect(*arguments, **options)
        db.set_authorizer(authorize)
        return db

    monkeypatch.setattr(sqlite3, "connect", limited)


def test_archives_are_copied_on_an_sqlite_before_3_32(archive, monkeypatch):
    without_functions(monkeypatch, {"iif"})
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    source = archive()
    source.put([order(1, NOW)])
    assert copy(source, archive()) == 1


@pytest.mark.parametrize(("version", "lacking"), [((3, 7, 17), set()), ((3, 31, 1), {"json"})])
def test_an_sqlite_that_cannot_keep_the_history_is_named_instead_of_the_disk(tmp_path, monkeypatch, version, lacking):
    without_functions(monkeypatch, lacking)
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    with pytest.raises(Unavailable, match=r"needs SQLite 3\.15 or newer with its JSON functions") as caught:
        Archive(tmp_path, 1, 1).open()
    assert "disk" not in str(caught.value)
    assert not list(tmp_path.iterdir())


def test_a_backup_names_the_sqlite_that_it_needs(archive, tmp_path, monkeypatch):
    folder = archive().path.parent
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    with pytest.raises(UserError, match=r"needs SQLite 3\.27"):
        history_backup.backup(folder, "sc1", tmp_path / "backup")


def test_a_cursor_beyond_the_end_of_an_older_copy_skips_nothing(archive):
    """The file was put back from a copy, so it has the same name and lower numbers."""
    source = archive()
    reader = archive()
    source.close()
    older_copy = source.path.read_bytes()
    source.put([order(n, NOW) for n in range(5)])
    copy(source, reader)
    source.close()
    source.path.write_bytes(older_copy)
    source.put([later := order(9, NOW)])
    assert copy(source, reader) == 1
    assert later.id in found(reader)


def test_an_entry_as_long_as_that_of_a_task_shares_its_page(archive):
    entries = [replace(order(n, NOW + n), detail=f'"{"x" * 2000}"') for n in range(200)]
    (it := archive()).put(entries)
    assert it.open().execute("PRAGMA page_count").fetchone()[0] < len(entries)
