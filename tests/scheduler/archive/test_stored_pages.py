"""Entries that are copied as they are stored read the same in the archive that gets them."""

from contextlib import ExitStack, closing

import pytest
from msgspec import json

from dida.base.decoding import convert
from dida.protocols.wire.history import DELETED, Entry, StoredEntry
from dida.scheduler.archive import details, history, pages
from tools.harness.history import failure, order

NOW = 1.8e9
COLUMNS = "SELECT id, place, ending, generation, ended, terms, summary, expand(detail), times FROM runs ORDER BY id"


@pytest.fixture
def archives(tmp_path):
    with ExitStack() as stack:
        for name in "ab":
            (tmp_path / name).mkdir()
        yield [stack.enter_context(closing(history.Archive(tmp_path / name, 1000, 2**31))) for name in "ab"]


def copy(source, target):
    """Return the entries that have travelled."""
    copied, page = [], {"more": True}
    while page["more"]:
        line = json.encode(source.changes(target.name, target.cursors(), as_stored=True))
        assert len(line) < 1.1 * history.PAGE_BYTES
        page = json.decode(line)
        entries = convert(page["entries"], list[StoredEntry])
        target.put(entries, page["archive"], page["cursor"])
        copied += entries
    return copied


def test_a_copy_has_the_same_rows_and_sends_none_back(archives):
    source, target = archives
    source.put([failure(0, NOW, "KeyError"), Entry("r9999-gone", 1, DELETED, 0, 1)])
    with source.open() as db:
        db.execute("UPDATE runs SET detail = expand(detail)")  # as releases before 0.7 stored it
    source.put([order(number, NOW + number) for number in range(1, 600)])
    target.open()

    assert sum(bool(entry.compressed) for entry in copy(source, target)) == 599
    assert target.open().execute(COLUMNS).fetchall() == source.open().execute(COLUMNS).fetchall()
    assert target.open().execute("SELECT 1 FROM runs WHERE typeof(detail) = 'blob'").fetchall()
    target.put([own := order(600, NOW)])
    assert [entry.id for entry in copy(target, source)] == [own.id]


def test_a_damaged_detail_is_recognized():
    stream = details.compress(order(1, NOW).detail).hex()
    assert [details.is_intact(each) for each in (stream, stream[:-8], "ff" + stream, "x")] == [
        True,
        False,
        False,
        False,
    ]


def test_a_page_ends_with_the_last_row_whose_size_was_counted(archives, monkeypatch):
    """Otherwise a run of small rows would put the whole rest of the archive into one reply."""
    monkeypatch.setattr(pages, "MAX_ROWS", 3)
    source, target = archives
    source.put([order(number, NOW + number) for number in range(7)])
    page = json.decode(json.encode(source.changes("reader", {}, as_stored=True)))
    assert (len(page["entries"]), page["more"]) == (3, True)
    target.open()
    assert len(copy(source, target)) == 7
