"""The archive's compressed details, and the column from which it counts the operators' times."""

import json
import os
import sqlite3
from contextlib import closing
from hashlib import sha256
from uuid import uuid4

import pytest
from msgspec.structs import replace

from dida.errors import Unavailable
from dida.protocols.wire.history import DELETED, Entry, ListFailures
from dida.protocols.wire.operator_times import Times, TimesPage
from dida.protocols.wire.runs import ListRuns
from dida.scheduler.archive import details, history
from dida.scheduler.executions import archived
from dida.supervisor.backup import history_backup
from tools.harness.history import failure, order

NOW = 1.8e9
EVERYTHING = archived.search(ListRuns(), None)


@pytest.fixture
def archive(tmp_path):
    with closing(history.Archive(tmp_path, 1000, 2**31)) as made:
        yield made


def kinds(archive):
    return [kind for (kind,) in archive.open().execute("SELECT typeof(detail) FROM runs ORDER BY number")]


def as_earlier_releases_wrote(archive):
    with archive.open() as db:
        db.execute("UPDATE runs SET detail = expand(detail)")
        db.execute("PRAGMA user_version = 1")
    archive.close()


def test_the_stored_format_stays_as_it_was_released():
    assert sha256(details.DICTIONARY).hexdigest()[:16] == "00c1d4ed740dea54"
    assert details.expand(bytes.fromhex("8397058757822b5cb80400")) == '{"text":"é","tree":null}'


def test_the_envelope_of_a_celery_task_takes_little_space():
    id = str(uuid4())
    headers = {"lang": "py", "task": "shop.add", "id": id, "shadow": None, "eta": None, "expires": None, "group": None}
    headers |= {"group_index": None, "retries": 0, "timelimit": [None, None], "root_id": id, "parent_id": None}
    message = json.dumps({"celery_headers": headers}, separators=(",", ":"))
    detail = json.dumps({"text": "3", "outcome": {"run": "r1", "input": message}}, separators=(",", ":"))
    assert len(details.compress(detail)) < len(detail) / 3


def test_old_and_compressed_entries_read_alike(archive):
    entries = [order(0, NOW), failure(1, NOW + 1), order(2, NOW + 2), failure(3, NOW + 3, "KeyError")]
    entries.append(replace(order(4, NOW + 4), detail=json.dumps({"text": "…\0" + os.urandom(9000).hex()})))
    archive.put(entries[:2])
    as_earlier_releases_wrote(archive)
    archive.put(entries[2:], compressed={entries[3].detail: details.compress(entries[3].detail)})
    assert kinds(archive) == ["text", "text", "blob", "blob", "blob"]
    assert [archive.get(each.id) for each in entries] == entries
    assert archive.find(EVERYTHING, 10, detail=True) == entries[::-1]
    assert archive.changes("other", {})["entries"] == entries
    causes = archive.causes(archived.search(ListFailures(), None), [])["failures"]
    assert sorted(cause["type"] for cause in causes) == ["KeyError", "ValueError"]


def test_a_file_of_an_earlier_format_is_raised_and_one_of_a_later_refused(archive):
    archive.put([order(0, NOW)])
    as_earlier_releases_wrote(archive)
    archive.put([order(1, NOW)])
    assert archive.open().execute("PRAGMA user_version").fetchone() == (2,)
    archive.open().execute("PRAGMA user_version = 3")
    archive.close()
    with pytest.raises(Unavailable, match="later release"):
        archive.open()
    for file in archive.path.parent.iterdir():
        file.unlink()
    archive.put([order(2, NOW)])
    assert kinds(archive) == ["blob"]


def test_a_page_of_changes_is_limited_by_its_expanded_size(archive):
    archive.put([replace(order(n, NOW), detail="x" * 100_000) for n in range(10)])
    assert len(archive.changes("other", {})["entries"]) == 3


def test_the_blobs_of_a_compressed_run_are_found(archive):
    archive.put([entry := replace(order(0, NOW), detail=json.dumps({"text": f"dida-blob:text:{'ab' * 32}:9"}))])
    assert archive.blobs([entry.id]) == {"ab" * 32: NOW}


def test_an_earlier_releases_failure_gets_its_cause(archive):
    entry = failure(0, NOW)
    archive.put([replace(entry, summary=entry.summary.replace('"cause"', '"other"'))], "old", 1)
    assert archive.causes(archived.search(ListFailures(), None), [])["failures"][0]["type"] == "ValueError"


def test_nothing_of_a_deleted_run_stays_in_the_file(archive):
    archive.put([entry := order(0, NOW)])

    def is_stored():
        return any(details.compress(entry.detail) in file.read_bytes() for file in archive.path.parent.iterdir())

    assert is_stored()
    archive.put([Entry(entry.id, entry.place, DELETED, 0, entry.ended)])
    assert not is_stored()
    assert archive.get(entry.id).detail == ""


@pytest.mark.parametrize("damage", ["substr(detail, 1, 20)", "x'ffff'"])
def test_a_damaged_detail_is_reported(archive, damage):
    archive.put([entry := order(0, NOW)])
    with archive.open() as db:
        db.execute(f"UPDATE runs SET detail = {damage}")
    for read in (lambda: archive.get(entry.id), lambda: archive.changes("other", {})):
        with pytest.raises(Unavailable, match="move a damaged file away"):
            read()


def test_a_backup_of_the_file_is_restored_whole(archive, tmp_path):
    archive.put([entry := order(0, NOW)])
    history_backup.backup(tmp_path, "sc1", tmp_path / "saved")
    history_backup.restore(tmp_path / "saved", tmp_path / "sc1", "sc1")
    with closing(history.Archive(tmp_path / "sc1", 1000, 2**31)) as restored:
        restored.open()
        assert restored.get(entry.id) == entry


@pytest.mark.parametrize("size", [1, 20_000, history.TIMES_BYTES])
@pytest.mark.parametrize("old", ["0", "1", "number % 3", "number % 100 = 0"])
def test_times_are_the_same_for_the_entries_of_earlier_releases(archive, monkeypatch, size, old):
    monkeypatch.setattr(history, "TIMES_BYTES", size)
    count = 20 if size == 1 else 300
    entries = [(order if n % 4 else failure)(n, NOW + n // 7) for n in range(count)]
    archive.put([*entries, failure(count, NOW - 1), failure(count + 1, NOW)])
    with archive.open() as db:
        db.execute(f"UPDATE runs SET detail = expand(detail), times = NULL WHERE {old}")
    expected, total, cursor, pages = TimesPage(), Times(), None, 0
    for entry in entries:
        expected.add(entry.detail)
    while cursor or not pages:
        page = archive.operator_times(archived.search(ListRuns(since=NOW), None), cursor, [failure(count + 1, 0).id])
        total.merge(page.of("ship"))
        cursor, pages = page.next, pages + 1
    assert total == expected.of("ship")
    assert (pages == 1) == (size == 2**22)


def test_a_page_of_times_reads_a_bounded_size_of_old_details(archive, monkeypatch):
    monkeypatch.setattr(history, "TIMES_BYTES", 100_000)
    archive.put([replace(entry := order(n, NOW), detail=entry.detail + " " * 1000) for n in range(300)])
    with archive.open() as db:
        db.execute("UPDATE runs SET detail = expand(detail), times = NULL")
    assert archive.operator_times(EVERYTHING, None, []).of("ship").report()["runs"] == 200


def test_times_are_counted_without_the_details(archive):
    archive.put([order(0, NOW)])
    with closing(sqlite3.connect(archive.path)) as db, db:
        db.execute("UPDATE runs SET detail = 'unreadable'")
    assert archive.operator_times(EVERYTHING, None, []).of("ship").running == {"1": 1}
