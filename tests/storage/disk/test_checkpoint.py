"""The checkpoint: with the rest of the log it gives the same former life as the whole log."""

import os
import sqlite3
import subprocess
import sys
import tracemalloc
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any
from zlib import crc32

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from dida.protocols.replication.records import Prepared, Record
from dida.protocols.replication.views import View
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import LedgerCommit
from dida.storage.disk import archive, checkpoint
from dida.storage.disk.checkpoint import Checkpoint, recover
from dida.storage.disk.log import Found, Log, Rot, path_of, read, segments
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Began, Copied, Entered, Forgotten, Held, Logged, Promised, Truncated
from dida.storage.replication.state.recovery import Recovered, replay
from tests.support.examples import examples
from tests.support.lives import ME, lives, records_of, write
from tests.support.simnet import Hand
from tools.sweeps.simulator.excuses import CHECKPOINT_EXCUSES
from tools.sweeps.simulator.state_fields import copy_fields

pytestmark = pytest.mark.slow


def all_of(recovered: Recovered) -> Any:
    """What a restarted node has, in a form that can be compared."""
    return copy_fields(recovered, CHECKPOINT_EXCUSES)


@pytest.mark.parametrize(
    ("seed", "runs", "tellers", "faults"), [(1, "0", "0", 5), (4, "5", "0", 5), (1, "0", "4", examples(5))]
)
def test_steps_give_the_same_life(seed: int, runs: str, tellers: str, faults: int, tmp_path: Path) -> None:
    dice = Random(seed)
    positions = []
    for number, (entries, config) in enumerate(lives(seed, runs=runs, tellers=tellers, faults=str(faults))):
        folder = tmp_path / str(number)
        folder.mkdir()
        log = Log(folder, Found(), segment=4000)
        for entry in entries:
            log.write(grammar.encode_object(entry) + b"\n")
            log.sync()
            if dice.random() < 0.1 and log.start:
                file = Checkpoint(folder, config, ME, 0.0)
                if file.advance(log.start):
                    for start in segments(folder):
                        if start < log.start:
                            path_of(folder, start).unlink()
                file.close()
        log.close()
        file = Checkpoint(folder, config, ME, 0.0)
        positions.append(file.position)
        file.close()
        assert all_of(recover(folder, config, ME, 0.0)[0]) == all_of(replay(entries, config, ME, 0.0))
    assert sum(position > 0 for position in positions) > 1


def test_segments_go_when_the_checkpoint_has_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the moment when one is deleted, another process finds all that it had in the checkpoint."""
    entries, _ = next(lives(2))
    view = max(place for place, entry in enumerate(entries) if isinstance(entry, Entered))
    entries = [*entries[: view + 1], Forgotten(("x" * 4000,))]  # no copy is coming in, and another segment follows
    log = Log(tmp_path, Found(), segment=4000)
    for entry in entries:
        log.write(grammar.encode_object(entry) + b"\n")
        log.sync()
    log.close()
    deleted = []

    def unlink(path: Path) -> None:
        there = Checkpoint(tmp_path, Config(), ME, 0.0, changes=False)
        deleted.append(there.position)
        assert path.name < path_of(tmp_path, there.position).name
        there.close()
        path.rename(path.with_suffix(".deleted"))

    monkeypatch.setattr(Path, "unlink", unlink)
    monkeypatch.setattr(checkpoint, "_end_with_node", lambda: None)
    monkeypatch.setattr(os, "nice", lambda by: None)
    _, *later = segments(tmp_path)
    assert checkpoint.main([str(tmp_path), str(later[-1])]) == 0
    assert len(deleted) == len(later) > 1
    assert deleted[-1] == later[-1]


def _write_backlog(folder, count):
    """Overwrite one key in segments of about 100 kB, of which there will be so many."""
    log = Log(folder, Found(), segment=100_000)
    view = View(1, ME.incarnation, (ME,))
    log.write(grammar.encode_lines([Began(ME.incarnation, 2), Entered(ME.incarnation, view, {}, (), "", False)]))
    for number in range(1, 5 * count):
        record = Record(ME.incarnation, number, {}, "key", number, 1, str(number).ljust(20_000))
        log.write(grammar.encode_lines([Logged((record,)), Truncated({ME.incarnation: number})]))
        log.sync()
    log.close()


@pytest.mark.parametrize("reader", ["checkpoint", "start"])
def test_the_memory_for_a_backlog_does_not_grow_with_it(tmp_path, reader):
    def peak(count):
        (folder := tmp_path / str(count)).mkdir()
        _write_backlog(folder, count)
        tracemalloc.start()
        try:
            if reader == "checkpoint":
                checkpoint.take_in(folder, segments(folder)[-1])
            state = recover(folder, Config(), ME, 0.0)[0].state
            assert state.store.newest("key").number == 5 * count - 1
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(30) < peak(5) + 500_000


def test_a_checkpoint_does_not_stop_at_a_segment_that_a_crash_has_torn(tmp_path):
    """The next segment repeats the end of the one before it, which would then be replayed twice."""
    _write_backlog(tmp_path, 1)
    last = Record(ME.incarnation, 5, {}, "key", 5, 1, "last")
    view = View(2, ME.incarnation, (ME,))
    write(tmp_path, [Logged((last,))])
    log = Log(tmp_path, read(tmp_path))
    ending = [
        Entered(ME.incarnation, view, {ME.incarnation: 5}, (), "", False),
        Logged((replace(last, seq=6, number=6),)),
    ]
    log.write(grammar.encode_lines(ending))
    log.close()
    write(tmp_path, [])
    path_of(tmp_path, segments(tmp_path)[-1]).write_bytes(b"torn" * 8)
    write(tmp_path, [Forgotten(())])
    write(tmp_path, [])
    expected = all_of(recover(tmp_path, Config(), ME, 0.0)[0])
    checkpoint.take_in(tmp_path, segments(tmp_path)[-1])
    assert all_of(recover(tmp_path, Config(), ME, 0.0)[0]) == expected


DIES_WHILE_IT_SAVES = """
import os, sqlite3, sys
file = sqlite3.connect(sys.argv[1], isolation_level=None)
file.executescript("BEGIN; CREATE TABLE more (value); INSERT INTO more VALUES (randomblob(5000000));")
os._exit(0)
"""


def _take_in(folder: Path) -> None:
    """Take all of the log into the checkpoint."""
    write(folder, [Forgotten(())])  # the last frame moves to the next segment with each start
    write(folder, [])
    file = Checkpoint(folder, Config(), ME, 0.0)
    assert file.advance(segments(folder)[-1])
    file.close()


@pytest.mark.parametrize("first", [True, False])
@pytest.mark.system
def test_a_stop_while_the_checkpoint_is_saved(first: bool, tmp_path: Path) -> None:
    """SQLite must undo what was written, also for somebody who only reads."""
    entries, config = next(lives(2))
    write(tmp_path, entries)
    if not first:
        _take_in(tmp_path)
    subprocess.run([sys.executable, "-c", DIES_WHILE_IT_SAVES, tmp_path / checkpoint.FILE], check=True)
    assert (tmp_path / f"{checkpoint.FILE}-journal").exists()
    assert all_of(recover(tmp_path, config, ME, 0.0)[0]) == all_of(replay(entries, config, ME, 0.0))


def test_rot_in_the_checkpoint(tmp_path: Path) -> None:
    """A bit that changes anywhere is reported as rot, or means nothing."""
    entries, config = next(lives(2))
    write(tmp_path, entries)
    _take_in(tmp_path)
    for start in segments(tmp_path)[:-1]:
        path_of(tmp_path, start).unlink()
    whole, path, dice = all_of(recover(tmp_path, config, ME, 0.0)[0]), tmp_path / checkpoint.FILE, Random(1)
    good = path.read_bytes()
    for at in dice.sample([at for at, byte in enumerate(good) if byte], examples(1000)):
        path.write_bytes(good[:at] + bytes([good[at] ^ 1 << dice.randrange(8)]) + good[at + 1 :])
        with suppress(Rot):
            assert all_of(recover(tmp_path, config, ME, 0.0)[0]) == whole, at


def _versions(*values: str) -> Logged:
    return Logged(tuple(Record("1:x", n, {}, "key", n, 1, value, None, 0, None) for n, value in enumerate(values, 1)))


def test_sums_do_not_depend_on_the_release_of_python(tmp_path: Path) -> None:
    """What `repr` escapes does: after an upgrade all folders of a group would count as damaged."""
    write(tmp_path, [Began("1:x", 10), _versions("é")])
    _take_in(tmp_path)
    expected = crc32(rb"('key', 1, 1, '\xe9', None)")
    assert b'"records":%d' % expected in (tmp_path / checkpoint.FILE).read_bytes()


def test_versions_beyond_a_lower_limit_do_not_come_back(tmp_path: Path) -> None:
    """Not for keys that nobody has written since, either."""
    write(tmp_path, [Began("1:x", 10), _versions(*"abcde")])
    _take_in(tmp_path)
    write(tmp_path, [Began("1:y", 2)])
    _take_in(tmp_path)
    assert [value for _, value, _ in records_of(recover(tmp_path, Config(), ME, 0.0)[0])["key"]] == ["e", "d"]


def test_a_checkpoint_keeps_what_was_prepared_and_promised(tmp_path: Path) -> None:
    prepared = Prepared("2:x", 1, 1, Record("2:x!", 0, {}, "key", 1, 2, "value"), None)
    write(tmp_path, [Began("1:x", 10), Held(prepared), Promised(7, "2:x")])
    _take_in(tmp_path)
    recovered, _ = recover(tmp_path, Config(), ME, 0.0)
    assert (recovered.state.prepared.by_key, recovered.promised) == ({"key": prepared}, (7, "2:x"))


def test_a_changed_value_in_the_checkpoint_counts_as_corruption(tmp_path: Path) -> None:
    write(tmp_path, [Began("1:x", 10), _versions("right")])
    _take_in(tmp_path)
    path = tmp_path / checkpoint.FILE
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("UPDATE records SET value = 'wrong'")
    with pytest.raises(Rot):
        recover(tmp_path, Config(), ME, 0.0)


def test_segments_stay_while_a_snapshot_delays_the_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, [Began("1:x", 10), _versions("value"), Copied({}, (), True, ""), Forgotten(())])
    write(tmp_path, [])
    before = segments(tmp_path)
    monkeypatch.setattr(checkpoint, "_end_with_node", lambda: None)
    monkeypatch.setattr(os, "nice", lambda by: None)
    assert checkpoint.main([str(tmp_path), str(before[-1])]) == 0
    assert segments(tmp_path) == before


def test_the_log_is_read_only_once_a_snapshot_is_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint is tried after each segment, so reading them all would take quadratic time."""
    reads = []
    monkeypatch.setattr(checkpoint, "read", lambda *arguments: reads.append(arguments) or read(*arguments))
    entered = Entered(ME.incarnation, View(1, ME.incarnation, (ME,)), {}, (), "", False)
    log = Log(tmp_path, Found(), segment=4000)
    for entry in (Began(ME.incarnation, 10), Copied({}, (), True, ""), Forgotten(()), entered, Forgotten(())):
        log.write(grammar.encode_lines([entry, Forgotten(("x" * 4000,))]))
        log.sync()
    log.close()
    for upto, expected in zip(segments(tmp_path)[2:], (False, False, True, True), strict=True):
        with closing(Checkpoint(tmp_path, Config(), ME, 0.0)) as file:
            assert file.advance(upto) == bool(reads) == expected


def test_a_backup_keeps_the_ledger_and_that_transactions_are_enabled(tmp_path: Path) -> None:
    hand = Hand(1)
    hand.answer(1, LedgerCommit(writes={"row": "value"}))
    owner = {"id": "s1", "replica": 1, "cluster": "dida"}
    archive.backup_state(hand.replicas[1].state, owner, tmp_path / "backup", hand.now)
    archive.restore(tmp_path / "backup", tmp_path / "data")
    state = recover(tmp_path / "data", Config(), ME, 0.0)[0].state
    assert state.transactions
    assert state.store.page("", 10, ledger=True)[0] == {"row": [["1.1", "value"]]}


def test_an_abandoned_snapshot_does_not_hold_the_checkpoint_back(tmp_path: Path) -> None:
    """The node has entered a view with its own state instead, and an earlier checkpoint has taken in its start."""
    view = View(1, ME.incarnation, (ME,))
    padding = Forgotten(("x" * 4000,))
    abandoned = [Copied({"records": []}, (), True, ""), Entered(ME.incarnation, view, {}, (), "", False)]
    log = Log(tmp_path, Found(), segment=4000)
    for entries in ([Began(ME.incarnation, 10)], abandoned):
        for entry in (*entries, padding, padding):
            log.write(grammar.encode_object(entry) + b"\n")
            log.sync()
        file = Checkpoint(tmp_path, Config(), ME, 0.0)
        assert file.advance(log.start)
        file.close()
    log.close()


def test_a_checkpoint_keeps_every_number_that_versions_must_exceed(tmp_path: Path) -> None:
    """A version that came back would let a stale compare-and-swap succeed."""
    floors = {"highest_deleted": 5, "highest_deleted_row": 7, "version_floor": 9}
    recovered = replay([Began("1:x", 10)], Config(), ME, 0.0)
    for name, number in floors.items():
        setattr(recovered.state.tombstones, name, number)
    with closing(Checkpoint(tmp_path, Config(), ME, 0.0)) as file:
        file.replace(recovered, {})
    with closing(Checkpoint(tmp_path, Config(), ME, 0.0, changes=False)) as file:
        assert {name: getattr(file.recovery.recovered.state.tombstones, name) for name in floors} == floors


def test_a_checkpoint_whose_records_have_no_rowid_goes_on(tmp_path: Path) -> None:
    """Releases up to 0.5 have written such files."""
    older = checkpoint._SCHEMA.replace("first\n);", "first\n) WITHOUT ROWID;")
    assert older != checkpoint._SCHEMA
    with closing(sqlite3.connect(tmp_path / checkpoint.FILE)) as connection:
        connection.executescript(older)
    write(tmp_path, [Began("1:x", 10), _versions(*"ab")])
    _take_in(tmp_path)
    assert [value for _, value, _ in records_of(recover(tmp_path, Config(), ME, 0.0)[0])["key"]] == ["b", "a"]


def test_a_row_as_long_as_that_of_a_task_shares_its_page(tmp_path: Path) -> None:
    records = tuple(Record("1:x", n, {}, f"key {n}", 1, 1, "x" * 1800) for n in range(1, 101))
    write(tmp_path, [Began("1:x", 10), Logged(records), Truncated({"1:x": len(records)})])
    _take_in(tmp_path)
    with closing(sqlite3.connect(tmp_path / checkpoint.FILE)) as connection:
        assert connection.execute("SELECT count(*) FROM records").fetchone()[0] == len(records)
        assert connection.execute("PRAGMA page_count").fetchone()[0] < len(records)


@given(st.none() | st.text(st.characters() | st.sampled_from("'\"\\\n\x7f\ud800")), st.none() | st.text())
@example("it's", None)
@example("it's \"é…\\", "id")
@example(b"damaged", None)
def test_the_sum_of_a_record_is_that_of_earlier_releases(value: Any, id: str | None) -> None:
    row = ("k'é", 7, 1, value, id)
    assert checkpoint._ascii_of_record(row) == ascii(row).encode()
