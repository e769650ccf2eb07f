"""A losing node that has no room for its backup says how much it needs, and writes nothing until that is free."""

import os
import re
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from dida.base.placement import Shards
from dida.errors import UserError
from dida.protocols.wire.messages import Write
from dida.storage.disk import archive
from dida.storage.disk.writer import FAILED
from dida.storage.replication.base.config import Config
from dida.storage.server import disk_log
from tests.storage.server.test_bad_disks import ME, machine  # noqa: F401
from tests.storage.server.test_discarded import Diskless, full_disk  # noqa: F401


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
        log, _ = disk_log.open_log(Clock(), str(tmp_path), ME, Config(), Shards({1}, 1), 0.0, 10.0)
        log._folder.close()

    return open_and_close


def mebibytes(text):
    return int(re.search(r"needs (\d+) MiB free", text)[1])


def test_starts_change_nothing_until_the_named_room_is_free(lose, start, space, tmp_path):
    needed = mebibytes(lose())
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    space.f_bavail = needed - 1
    for _ in range(2):
        with pytest.raises(UserError, match=f"needs {needed} MiB free .* has {needed - 1} MiB"):
            start()
    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == before

    space.f_bavail = needed
    start()
    space.f_bavail = 0
    start()


def test_the_refusal_says_how_to_start_anyway(lose, start):
    lose()
    with pytest.raises(UserError) as refusal:
        start()
    os.unlink(re.search(r"delete (\S+)", str(refusal.value))[1])
    start()


def test_a_failure_with_enough_room_prevents_no_start(lose, start, space):
    space.f_bavail = 700
    assert "MiB" not in lose()
    space.f_bavail = 0
    start()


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
