"""Removing an unfinished snapshot from the log neither loses nor repeats any other entry."""

from contextlib import suppress
from itertools import count
from random import Random
from unittest.mock import Mock

import pytest

from dida.protocols.wire import grammar
from dida.storage.disk.checkpoint import FILE, entries_of, loaded, recover, take_in
from dida.storage.disk.log import Found, Log, path_of, read, segments, truncate
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Began, Copied, Promised
from dida.storage.replication.state.snapshot import parts_of
from tests.storage.server.support import ME, Diskless


@pytest.fixture
def part():
    return Copied(next(iter(parts_of(Diskless().node.replica.state, 0.0))), (), True, "")


def start(folder, is_starting=True):
    return recover(folder, Config(), ME, 0.0, is_starting)[1]


def votes(folder):
    """Return the ballot numbers in the checkpoint and then in the log, given that they count from 1."""
    with loaded(folder / FILE, Config(), ME, 0.0) as checkpoint:
        saved = range(1, checkpoint.recovery.recovered.promised.number + 1)
        found = read(folder, checkpoint.position)
    entries = entries_of(found.content + found.beyond, folder)
    return [*saved, *(entry.number for entry in entries if isinstance(entry, Promised))]


def write_segments(folder, *entries):
    log = Log(folder, Found(), segment=30)
    for entry in entries:
        log.write(grammar.encode_lines([entry]))
        log.sync()
    log.close()


def test_a_late_checkpoint_up_to_the_emptied_segment_repeats_nothing(part, tmp_path):
    write_segments(tmp_path, Promised(1, "2:life"), part)
    upto = segments(tmp_path)[1]
    found = start(tmp_path)
    take_in(tmp_path, upto)
    Log(tmp_path, found).close()
    assert votes(tmp_path) == [1]


@pytest.mark.parametrize("seed", range(10))
def test_every_vote_is_kept_once_through_crashes_and_restarts(seed, part, tmp_path, monkeypatch):
    random, numbers, written = Random(seed), count(1), []
    sync = Mock()
    monkeypatch.setattr("dida.storage.disk.log.sync_file", sync)
    monkeypatch.setattr("dida.storage.disk.log.sync_folder", sync)

    for _ in range(8):
        while random.random() < 0.5:
            sync.side_effect = [*[None] * random.randrange(8), SystemExit]
            with suppress(SystemExit):
                Log(tmp_path, start(tmp_path)).close()
            assert votes(tmp_path) == written
        sync.side_effect = None

        found = start(tmp_path, is_starting=random.random() < 0.8)  # older releases remove nothing
        log = Log(tmp_path, found, segment=random.choice([30, 300, 2000]))
        batches = random.choices(["life", "vote", "vote part", "part vote", "part"], k=random.randrange(3))
        for batch in batches + random.choices(["part", "part part", ""], k=random.randrange(5)):
            entries = {"part": part, "life": Began(ME.incarnation, 10)}
            if "vote" in batch:
                written.append(next(numbers))
                entries["vote"] = Promised(written[-1], "2:life")
            log.write(grammar.encode_lines([entries[word] for word in batch.split()]) if batch else b"")
            if log.full or random.random() < 0.6:
                log.sync()
        log.close()

        if random.random() < 0.3:
            take_in(tmp_path, log.start)
        if random.random() < 0.3:
            with path_of(tmp_path, log.start).open("ab") as torn:
                torn.write(random.randbytes(random.randrange(60)))
        assert votes(tmp_path) == written


def test_each_step_of_a_truncation_is_synced(part, tmp_path, monkeypatch):
    write_segments(tmp_path, part, part)
    synced = []
    monkeypatch.setattr("dida.storage.disk.log.sync_folder", lambda folder: synced.append(len(segments(folder))))
    monkeypatch.setattr("dida.storage.disk.log.sync_file", lambda file: synced.append("file"))
    truncate(tmp_path, 0)
    assert synced == [3, 2, 1, "file"]
