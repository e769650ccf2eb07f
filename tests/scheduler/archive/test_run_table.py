"""The runs of a scheduler in a file."""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from dida.errors import UserError
from dida.scheduler.archive import run_table
from dida.scheduler.archive.run_table import NotNow, Row, RunTable
from dida.storage.disk.folder import DataFolder


@pytest.fixture
def table(tmp_path: Path) -> Iterator[RunTable]:
    table = RunTable(DataFolder(str(tmp_path), "scheduler", "sc1"), keep=20, max_bytes=1000)
    yield table
    table.close()


def test_the_newest_state_of_each_run(table: RunTable) -> None:
    """Those that have ended come back in the order of their ends."""
    table.save([Row("r1", False, "a"), Row("r2", False, "b")])
    table.save([Row("r1", True, "c"), Row("r3", False, "é")])
    assert list(table.load()) == [Row("r2", False, "b"), Row("r1", True, "c"), Row("r3", False, "é")]


def test_old_runs_make_room(table: RunTable, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of the oldest that have ended the ids stay for a while; one that goes on stays whole."""
    monkeypatch.setattr(run_table, "MAX_ID_ONLY_ROWS", 50)
    for number in range(100):
        table.save([Row(f"r{number}", number != 5, "x")])
    rows = {row.id: row for row in table.load()}
    assert rows["r5"].run == "x"
    whole = [row.id for row in rows.values() if row.run is not None and row.ended]
    assert whole[0] in ("r77", "r78", "r79", "r80")
    assert whole[-1] == "r99"
    assert 70 <= len(rows) <= 75
    table.save([Row(f"long{number}", True, "x" * 300) for number in range(10)])
    assert [row.id for row in table.load() if row.run is not None and row.ended] == ["long7", "long8", "long9"]


def test_a_full_disk(table: RunTable) -> None:
    """Nothing of it is saved; with room again all goes on."""
    table.save([Row("r1", False, "a")])
    connection = table._open()
    connection.execute("PRAGMA max_page_count = 4")
    with pytest.raises(NotNow, match="full"):
        table.save([Row("r1", True, "b"), Row("r2", False, "x" * 100_000)])
    table.save([Row("r3", False, "c")])
    assert [row.id for row in table.load()] == ["r1", "r3"]


def test_somebody_writes_to_it(table: RunTable, monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction by hand holds saves up, and spoils none."""
    monkeypatch.setattr(run_table, "LOCK_TIMEOUT_SECONDS", 0.01)
    table.save([Row("r1", False, "a")])
    table._disconnect()
    with sqlite3.connect(table.path) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(NotNow, match="locked"):
            table.save([Row("r2", False, "b")])
    other.close()
    table.save([Row("r2", False, "b")])
    assert len(list(table.load())) == 2


def test_an_end_that_comes_late(table: RunTable) -> None:
    """A run that goes on for long is among the newest when it has ended."""
    table.save([Row("long", False, "x")])
    for number in range(40):
        table.save([Row(f"r{number}", True, "x")])
    table.save([Row("long", True, "y")])
    assert list(table.load())[-1] == Row("long", True, "y")


def test_a_file_that_can_not_be_written(table: RunTable) -> None:
    """That is noticed at the start, not at the first run."""
    table._open().execute("PRAGMA query_only = ON")
    with pytest.raises(UserError, match="readonly database: check its permissions and free disk space"):
        list(table.load())


def test_a_damaged_file(table: RunTable) -> None:
    """The line names it, and says what to do."""
    table.path.write_text("no database, whatever it was")
    with pytest.raises(UserError, match="file is not a database: move it away, or put back a copy"):
        list(table.load())


def test_a_file_that_somebody_removes(table: RunTable) -> None:
    """What is saved in it would be gone with the process."""
    table.save([Row("r1", False, "a")])
    table.path.unlink()
    with pytest.raises(sqlite3.Error, match="was removed"):
        table.save([Row("r2", False, "b")])


@pytest.mark.parametrize("near", [b"the input", b"CREATE TABLE", b"ended INTEGER"])
def test_one_bad_byte(table, near):
    """A bad byte in a row, its header or the schema is reported in one line, or is harmless."""
    table.save([Row("r1", True, "the input")])
    list(table.load())
    good = table.path.read_bytes()
    refusals = []
    for at in range(good.index(near) - 8, good.index(near) + 3):
        for byte in (0xFF, 0, good[at] ^ 1):
            table.path.write_bytes(good[:at] + bytes([byte]) + good[at + 1 :])
            try:
                assert all(isinstance(row.id, str) and isinstance(row.run, str | None) for row in table.load())
            except UserError as problem:
                refusals.append(str(problem))
    assert refusals
    assert all("runs.sqlite" in text and "put back a copy" in text and text.isprintable() for text in refusals)


def test_successes_do_not_displace_failures(table: RunTable) -> None:
    """Each kind has its own room, so the file has all that the scheduler keeps in memory."""
    failure = '{"state":"failed"}'
    table.save([Row("failed", True, failure)])
    for number in range(50):
        table.save([Row(f"r{number}", True, '{"input":"\\"state\\":\\"failed\\"","state":"done"}')])
    assert [row.run for row in table.load() if row.id == "failed"] == [failure]
    table.save([Row(f"f{number}", True, failure) for number in range(50)])
    whole = {row.id for row in table.load() if row.run is not None}
    assert whole == {f"r{number}" for number in range(30, 50)} | {f"f{number}" for number in range(30, 50)}


def test_a_tag_makes_no_success_count_as_a_failure(table: RunTable) -> None:
    table.save([Row("failed", True, '{"state":"failed"}')])
    for number in range(50):
        table.save([Row(f"r{number}", True, '{"tags":{"state":"failed"},"state":"done"}')])
    assert next(row.run for row in table.load() if row.id == "failed")
