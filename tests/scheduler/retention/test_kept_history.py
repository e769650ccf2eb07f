"""The archive keeps runs and tombstones up to their age, and makes room in the order that the manual states."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from dida.protocols.wire.history import DELETED, ENDINGS
from dida.scheduler.archive import history
from dida.scheduler.archive.history import RECOVERY_GRACE, Archive
from tools.harness.history import order

NOW, MAX_AGE = 1.8e9, 1000
DONE, CANCELLED, FAILED = map(ENDINGS.index, ("done", "cancelled", "failed"))


@pytest.fixture
def archive(tmp_path):
    with closing(Archive(tmp_path, MAX_AGE, 2**31)) as it:
        yield it


def entry(number, ended, ending=DONE):
    """Return a run that was sent long before it ended."""
    return replace(order(number, ended - 10 * MAX_AGE), ended=round(ended * 1000), ending=ending)


def kept_at(now, archive, *entries):
    archive.trim(now)
    return [each for each in entries if archive.get(each.id)]


@pytest.mark.parametrize("ending", [DONE, CANCELLED, FAILED, DELETED])
def test_a_run_or_a_tombstone_lasts_the_age_limit_from_its_end(archive, ending):
    archive.put([run := entry(1, NOW, ending)])
    assert kept_at(NOW + MAX_AGE - 1, archive, run) == [run]
    assert kept_at(NOW + MAX_AGE + 1, archive, run) == []


def test_a_recovery_spares_the_runs_before_it_for_a_week_and_no_later_ones(archive):
    archive.put(runs := [entry(1, NOW - 1), entry(2, NOW + 1)])
    archive.note_recovery(NOW)
    assert kept_at(NOW + RECOVERY_GRACE - 1, archive, *runs) == runs[:1]
    assert kept_at(NOW + RECOVERY_GRACE + 1, archive, *runs) == []


def test_a_full_archive_drops_old_successes_cancelled_runs_failures_new_successes_and_then_tombstones(
    archive, monkeypatch
):
    """The file's size is replaced by the number of its runs."""
    monkeypatch.setattr(history, "SPARED_SUCCESSES", 1)
    monkeypatch.setattr(archive, "_bytes", lambda db: db.execute("SELECT count(*) FROM runs").fetchone()[0])
    ages = [(2, DONE), (3, CANCELLED), (5, FAILED), (4, FAILED), (1, DONE), (6, DELETED)]
    runs = [entry(number, NOW - age, ending) for number, (age, ending) in enumerate(ages)]
    archive.put(runs)
    for dropped in range(len(runs) + 1):
        monkeypatch.setattr(archive, "_max_bytes", len(runs) - dropped)
        assert kept_at(NOW, archive, *runs) == runs[dropped:]
