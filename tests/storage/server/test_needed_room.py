"""A losing node that has no room for its backup says how much it needs, and its attempts do not add up."""

import os
import re
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from twisted.internet.task import Clock

from dida.base.placement import Groups
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Write
from dida.storage.disk import archive
from dida.storage.disk.checkpoint import recover, take_in
from dida.storage.disk.log import Log, read, segments
from dida.storage.disk.writer import FAILED
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Began, Copied, Promised
from dida.storage.replication.base.outputs import Discarded, Persist
from dida.storage.replication.state.snapshot import parts_of
from dida.storage.server import disk_log
from tests.storage.server.support import ME, Diskless, full_disk, machine  # noqa: F401  # noqa: F401


@pytest.fixture
def space(monkeypatch):
    """A full disk whose blocks are MiB."""
    found = SimpleNamespace(f_frsize=2**20, f_blocks=800, f_bavail=0)
    monkeypatch.setattr(os, "statvfs", lambda path: found)
    return found


@pytest.fixture
def lose(machine, full_disk, space, logged_errors):  # noqa: F811
    """Let the node fail to save its state, and return its last words."""

    def last_words(state=None):
        machine.node._discarded.save(state or machine.node.replica.state)
        assert machine.exits.pop() == FAILED
        return logged_errors.pop()["problem"]

    machine.serve()
    return last_words


@pytest.fixture
def start(machine, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("fcntl.flock", lambda *arguments: None)  # the former life has not really ended

    def open_and_close():
        log, _ = disk_log.open_log(Clock(), str(tmp_path), ME, Config(), Groups({1}, 1), 0.0, 10.0)
        log._folder.close()
        return log._found

    return open_and_close


def mebibytes(text):
    return int(re.search(r"needs up to (\d+) MiB free", text)[1])


@pytest.fixture
def attempt(start, tmp_path):
    """Start, and log some entries in small segments."""

    def write(*entries):
        log = Log(tmp_path, start(), segment=25_000)
        for entry in (Began(ME.incarnation, 10), *entries):
            log.write(grammar.encode_lines([entry]))
            log.sync()
            log.write(b"")
        log.close()

    return write


@pytest.fixture
def parts():
    """The entries of a snapshot that lacks its last part."""
    node = Diskless().node
    node.cmd_write(Write("key", "v" * 10_000))
    part = max(parts_of(node.replica.state, 0.0), key=lambda each: len(grammar.encode_object(each)))
    return [Copied(part, (), number == 0, "") for number in range(10)]


def test_a_node_may_start_with_less_room_than_it_named(lose, start):
    assert mebibytes(lose()) > 0
    start()


def test_each_start_frees_the_snapshot_of_the_attempt_before_it(attempt, parts, start, tmp_path):
    for _ in range(3):
        attempt(*parts)
    start()
    assert sum(file.stat().st_size for file in tmp_path.glob("log-*")) < 2000


def test_an_entry_between_the_parts_is_kept(attempt, parts, tmp_path):
    attempt(*parts[:5], Promised(7, "2:life"), *parts[5:])
    attempt()
    assert recover(tmp_path, Config(), ME, 0.0)[0].promised.number == 7


def test_a_whole_snapshot_before_the_unfinished_one_is_kept(attempt, parts, tmp_path):
    *earlier, last = parts_of(Diskless().node.replica.state, 0.0)
    attempt(*(Copied(part, (), False, "") for part in earlier), Copied(last, (), False, "view"), *parts)
    attempt()
    assert recover(tmp_path, Config(), ME, 0.0)[0].copied == "view"


def test_reading_a_directory_frees_nothing(attempt, parts, tmp_path):
    attempt(*parts)
    before = read(tmp_path)
    recover(tmp_path, Config(), ME, 0.0)
    assert read(tmp_path) == before


def test_a_late_checkpoint_of_the_former_life_does_not_pass_the_new_end(attempt, parts, start, tmp_path):
    attempt(Promised(7, "2:life"), *parts)
    upto = segments(tmp_path)[-1]
    start()
    take_in(tmp_path, upto)
    assert recover(tmp_path, Config(), ME, 0.0)[0].promised.number == 7


@pytest.mark.parametrize("steps", range(4))
def test_a_crash_while_the_snapshot_is_freed_loses_nothing(steps, attempt, parts, start, tmp_path, monkeypatch):
    attempt(Promised(7, "2:life"), *parts)
    with monkeypatch.context() as patch:
        patch.setattr("dida.storage.disk.log.sync_folder", Mock(side_effect=[*[None] * steps, SystemExit]))
        with pytest.raises(SystemExit):
            recover(tmp_path, Config(), ME, 0.0, is_starting=True)
    attempt()
    assert recover(tmp_path, Config(), ME, 0.0)[0].promised.number == 7


def test_a_failure_with_enough_room_names_no_amount(lose, space):
    space.f_bavail = 700
    assert "MiB" not in lose()


def test_the_room_includes_a_reserve_that_has_been_used(lose, tmp_path):
    without = mebibytes(lose())
    (tmp_path / "reserve").touch()
    assert without - mebibytes(lose()) == 128


@pytest.mark.parametrize("key", ["k", "k" * 240, "€" * 335], ids=len)
@pytest.mark.parametrize("value", ["v", "v" * 1400, "v" * 2050, "v" * 4100, "€" * 3000], ids=len)
def test_no_backup_is_larger_than_predicted(key, value, tmp_path):
    node = Diskless().node
    for number in range(300):
        node.cmd_write(Write(f"{key}{number}", value))
    state = node.replica.state
    assert len(state.store) > 300

    archive.backup_state(state, {}, tmp_path / "backup", 0.0)
    assert (tmp_path / "backup").stat().st_size <= archive.sizes_of(state, 0.0).checkpoint


def test_the_room_includes_the_snapshot_and_checkpoint_of_a_larger_group(lose, tmp_path, monkeypatch):
    lost = Diskless().node.replica.state
    small, large = archive.Sizes(snapshot=0, checkpoint=0), archive.Sizes(snapshot=10 * 2**20, checkpoint=20 * 2**20)
    monkeypatch.setattr(archive, "sizes_of", lambda state, now: small if state is lost else large)
    (tmp_path / "reserve").touch()
    assert mebibytes(lose(lost)) == 30


def test_the_backup_comes_before_the_last_part_is_logged(machine):  # noqa: F811
    machine.serve()
    replica = machine.node.replica
    replica.context.view = None
    replica.context.disk.put(Copied({}, (), False, "view"))
    outputs = replica._persisted([Discarded(replica.state)])
    assert [type(output) for output in outputs] == [Discarded, Persist]
