"""Whenever the power fails, a data directory opens again and has everything that was acknowledged."""

import io
import json
import os
import select
import subprocess
import sys
from contextlib import closing, suppress
from functools import partial
from unittest.mock import Mock

import pytest

from dida.errors import UserError
from dida.protocols.replication.records import Record
from dida.protocols.wire import grammar
from dida.storage.disk import archive, checkpoint, log, shrinking, writer
from dida.storage.disk.folder import IDENTITY, REFERENCES_FORMAT, DataFolder, put_aside, storage_folders
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Began, Logged
from tests.support.lives import ME
from tests.support.power_cuts import Disk, Moment

pytestmark = pytest.mark.slow
SEGMENT = 300
DATA = "project/data/s1"


@pytest.fixture
def disk(tmp_path):
    return Disk(tmp_path)


def open_folder(path):
    return closing(DataFolder(str(path), "storage", path.name, replica=1, cluster="dida"))


def recover(path):
    return checkpoint.recover(path, Config(), ME, 0.0)


def keys_in(path):
    return sorted(recover(path)[0].state.store)


def update(number):
    return grammar.encode_lines([Logged((Record("1:x", number, {}, f"key {number}", 1, 1, "value" * 10),))])


# --- the directory -------------------------------------------------------------------------------


def make_directory(root, acknowledged):
    with open_folder(root / DATA) as folder:
        acknowledged.append(folder.name)
        folder.raise_format(REFERENCES_FORMAT)
        acknowledged.append("format")


def check_directory(root, acknowledged):
    with open_folder(root / DATA) as folder:
        assert set(acknowledged) <= {folder.name, "format"}
    if "format" in acknowledged:
        assert json.loads((root / DATA / IDENTITY).read_bytes())["format"] == REFERENCES_FORMAT


def test_a_new_directory_keeps_its_name_and_its_format(disk):
    disk.interrupt(make_directory, check_directory)


def test_a_start_syncs_the_directory_that_a_killed_node_left(disk):
    for killed in disk.interrupt(make_directory, check_directory):
        disk.interrupt(make_directory, check_directory, killed)


def test_a_directory_that_somebody_else_has_just_made_is_synced(disk):
    def start(root, acknowledged):
        (root / DATA).mkdir(parents=True)
        make_directory(root, acknowledged)

    disk.interrupt(start, check_directory)


def test_a_directory_that_was_set_aside_does_not_come_back(disk):
    def check(root, acknowledged):
        assert not (acknowledged and (root / "s1").exists())

    start = disk.prepare(lambda root, _: (root / "s1").mkdir())
    disk.interrupt(lambda root, acknowledged: acknowledged.append(put_aside(root / "s1", "bad")), check, start)


# --- the log -------------------------------------------------------------------------------------


def append_lines(root, acknowledged, script):
    """Start as a node does. Then write a line for each w in the script, and sync for each s."""
    with open_folder(root / "s1"):
        found = log.read(root / "s1")
        lines = len((found.content + found.beyond).splitlines())
        with closing(log.Log(root / "s1", found, segment=SEGMENT)) as opened:
            acknowledged.append(lines)  # the node serves whatever it has found
            for step in script:
                if step == "w":
                    opened.write(line(lines))
                    lines += 1
                else:
                    opened.sync()
                    acknowledged.append(lines)


def line(number):
    return b"%099d\n" % number


def check_lines(root, acknowledged):
    (root / "s1").mkdir(exist_ok=True)
    found = log.read(root / "s1")
    lines = (found.content + found.beyond).splitlines(keepends=True)
    assert lines == [line(number) for number in range(len(lines))]
    assert len(lines) >= max(acknowledged, default=0)


def test_the_log_keeps_every_synced_line_through_two_crashes(disk):
    """The first crash is a power cut or a kill, which leaves unsynced data for the second one to lose."""
    moments = disk.interrupt(partial(append_lines, script="wswwswwwsww"), check_lines)
    for crashed in moments + disk.after_crashes(moments, len(moments)):
        disk.interrupt(partial(append_lines, script="w"), check_lines, crashed)


def test_a_start_rewrites_what_a_failed_sync_has_left_in_the_cache(disk):
    """The node serves those lines, and syncing their segment again would report success without writing them."""
    failed = disk.record(partial(append_lines, script="wsw"), Moment())[-1].after_failed_sync("s1/log-*")
    moments = disk.interrupt(partial(append_lines, script=""), check_lines, failed)
    assert moments[-1].acknowledged[-1] == 2


# --- the writer and its checkpoints --------------------------------------------------------------


def serve(root, acknowledged, updates):
    """Recover, and have the writer sync each update. A checkpoint runs as soon as the writer starts one."""
    path = root / "s1"
    with open_folder(path), pytest.MonkeyPatch.context() as patch:
        recovered, found = recover(path)
        known = len(recovered.state.store)
        batches = [found.beyond, *map(update, range(known + 1, known + updates + 1))]
        if not known:
            batches[1] = grammar.encode_lines([Began("1:x", 10)]) + batches[1]
        sent = b"".join(writer.HEADER.pack(len(batch), True) + batch for batch in batches)
        totals = iter(range(known, known + updates + 1))

        def hear(reply):
            assert reply == "done"
            acknowledged.append(next(totals))

        def run_checkpoint(command, **options):
            return Mock(returncode=checkpoint.main(command[3:]), stderr=io.BytesIO())

        patch.setattr(sys, "stdin", Mock(buffer=io.BytesIO(sent)))
        patch.setattr(select, "poll", Mock)
        patch.setattr(subprocess, "Popen", run_checkpoint)
        patch.setattr(os, "nice", lambda by: None)
        patch.setattr(checkpoint, "_end_with_node", lambda: None)
        patch.setattr(writer, "_say", hear)
        patch.setattr(writer, "Log", partial(log.Log, segment=SEGMENT))
        patch.setattr(writer, "SEGMENT_BYTES", SEGMENT)
        patch.setattr(writer, "MAX_RESERVE_BYTES", 1)
        writer._write(path, found.mark, found.end)


def check_updates(root, acknowledged):
    with open_folder(root / "s1"):
        keys = keys_in(root / "s1")
    assert keys == [f"key {number}" for number in range(1, len(keys) + 1)]
    assert len(keys) >= max(acknowledged, default=0)


def test_checkpoints_keep_every_acknowledged_update_through_two_crashes(disk):
    moments = disk.interrupt(partial(serve, updates=4), check_updates)
    assert f"s1/log-{0:016x}" not in moments[-1].paths()
    with_journal = [each for each in moments if f"s1/{checkpoint.FILE}-journal" in each.paths()]
    for crashed in [with_journal[-1], *disk.after_crashes(moments, 2)]:
        disk.interrupt(partial(serve, updates=1), check_updates, crashed)


# --- backups and new groups ----------------------------------------------------------------------

KEYS = ["key 1"]


def make_node(path):
    """Make the directory of a node that is a group of its own, and has one record in its log."""
    archive.create(path, path.name, 1, "dida")
    with closing(log.Log(path, recover(path)[1])) as opened:
        opened.write(update(1))


def test_a_backup_is_whole_or_missing(disk):
    def back_up(root, acknowledged):
        acknowledged.append(archive.backup(root / "s1", root / "backup").records)

    def check(root, acknowledged):
        if acknowledged or (root / "backup").exists():
            assert archive.restore(root / "backup", root / "restored").records == len(KEYS)

    disk.interrupt(back_up, check, disk.prepare(lambda root, _: make_node(root / "s1")))


def test_an_interrupted_restore_never_starts_with_a_part_of_the_backup(disk):
    def prepare(root, _):
        make_node(root / "s1")
        archive.backup(root / "s1", root / "backup")

    def restore(root, acknowledged):
        acknowledged.append(archive.restore(root / "backup", root / "new" / "s1").records)

    def check(root, acknowledged):
        path = root / "new" / "s1"
        with suppress(*() if acknowledged else (log.Rot, UserError)), open_folder(path):
            recovered, _ = recover(path)
            has_begun = acknowledged or (path / checkpoint.FILE).exists()
            assert not has_begun or (recovered.view and sorted(recovered.state.store) == KEYS)

    disk.interrupt(restore, check, disk.prepare(prepare))


def test_the_first_directory_of_a_cluster_is_whole_or_missing(disk):
    def create(root, acknowledged):
        archive.create(root / DATA, "s1", 1, "dida")
        acknowledged.append("created")

    def check(root, acknowledged):
        if acknowledged or (root / DATA).exists():
            with open_folder(root / DATA):
                assert recover(root / DATA)[0].view

    disk.interrupt(create, check)


def test_a_forced_node_keeps_its_records(disk):
    """Between the two renames they are only in the directory that was set aside."""

    def force(root, acknowledged):
        archive.force(root / "s1")
        acknowledged.append(recover(root / "s1")[0].view.lineage)

    def check(root, acknowledged):
        path = root / "s1" if acknowledged or (root / "s1").exists() else root / "s1.old-1"
        recovered, _ = recover(path)
        assert sorted(recovered.state.store) == KEYS
        assert set(acknowledged) <= {recovered.view.lineage}

    disk.interrupt(force, check, disk.prepare(lambda root, _: make_node(root / "s1")))


# --- fewer storage nodes -------------------------------------------------------------------------


def shrink(root, acknowledged):
    shrinking.shrink(root / "data", 1, None, True, lambda text: None)
    with open_folder((root / "data" / "s1").resolve()) as folder:
        acknowledged.append(folder.name)


def check_shrunk(root, acknowledged):
    shrink(root, acknowledged)
    assert len(set(acknowledged)) == 1
    assert storage_folders(root / "data") == [root / "data" / "s1"]
    assert keys_in(root / "data" / "s1") == KEYS


@pytest.mark.parametrize("is_linked", [False, True], ids=["directory", "link"])
def test_the_next_start_completes_an_interrupted_shrinking(disk, is_linked):
    """The second node has the records. The first one's directory may be a link to another disk."""

    def prepare(root, _):
        make_node(root / "data" / "s2")
        first = root / ("other" if is_linked else "data") / "s1"
        DataFolder(str(first), "storage", "s1", replica=1, cluster="dida").close()
        if is_linked:
            (root / "data" / "s1").symlink_to("../other/s1")

    moments = disk.record(shrink, disk.prepare(prepare))
    with_journal = [each for each in moments if f"data/{shrinking.JOURNAL}" in each.paths()]
    disk.cut_power(moments[moments.index(with_journal[0]) :], check_shrunk)
    for killed in with_journal[1:]:
        disk.interrupt(shrink, check_shrunk, killed)
