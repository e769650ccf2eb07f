"""What a storage node does with a state that it gives up."""

import errno
import os
import re
import shlex
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from twisted.internet.defer import maybeDeferred
from twisted.internet.task import Clock

from dida.base.addresses import StorageAddress
from dida.client.requests.health import health_of
from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import Status, Write
from dida.storage.disk import archive
from dida.storage.disk.checkpoint import recover
from dida.storage.disk.folder import DataFolder
from dida.storage.disk.log import SEGMENT_BYTES, path_of
from dida.storage.disk.writer import FAILED
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.outputs import Discarded, GivenUp
from dida.storage.replication.state.room import used
from dida.storage.server import discarded, disk_log
from dida.storage.server.node import StorageNode
from tests.storage.server import support
from tests.storage.server.support import ME, Diskless, machine  # noqa: F401

full_disk = support.full_disk

VERSION = {"key": "key", "version": "1.1", "value": "value"}


@pytest.fixture
def diskless(tmp_path, monkeypatch, logged_errors):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    monkeypatch.setattr(discarded, "deferToThreadPool", lambda reactor, pool, *call: maybeDeferred(*call))
    yield Diskless()
    logged_errors.clear()


def write_a_part(path, content):
    path.touch()
    raise OSError(errno.ENOSPC, "no room")


def fill_only(directory, monkeypatch):
    """Let backups fail in this directory, but not in those below it."""
    usual = archive.save

    def save(recovered, owner, file, *arguments):
        if file.parent == directory:
            raise OSError(errno.ENOSPC, "no room")
        usual(recovered, owner, file, *arguments)

    monkeypatch.setattr(archive, "save", save)


def verdict(node):
    return str(health_of([node.cmd_status(Status()).object | {"state": "ready", "ready": True}]))


def restored(node, folder):
    """Return the record that comes back with the command in the node's status."""
    _, _, file, _ = shlex.split(re.search(r"\((dida restore .*?)\)", verdict(node))[1])
    archive.restore(folder / file, folder / "restored")
    return recover(folder / "restored", Config(), ME, 0.0)[0].state.store.newest("key").value


def give_up(machine, monkeypatch, *outputs):  # noqa: F811
    machine.node.replica.membership.losses.discard(1, machine.seconds())
    ticks = iter([outputs])
    monkeypatch.setattr(machine.node.replica, "tick", lambda now: next(ticks, []))
    machine.run()


def test_a_node_without_a_disk_names_a_private_backup_in_its_log_and_status(diskless, tmp_path, logged_errors):
    diskless.lose()
    (file,) = tmp_path.iterdir()
    assert (file.suffix, file.stat().st_mode & 0o777) == (".discarded", 0o600)
    assert [event["file"] for event in logged_errors] == [str(file)]
    assert restored(diskless.node, tmp_path) == "value"


def test_a_node_without_a_disk_saves_in_the_temporary_directory_if_its_own_is_full(diskless, tmp_path, monkeypatch):
    (elsewhere := tmp_path / "elsewhere").mkdir()
    monkeypatch.setenv("TMPDIR", str(elsewhere))
    fill_only(tmp_path, monkeypatch)
    diskless.lose()
    assert [file.suffix for file in elsewhere.iterdir()] == [".discarded"]
    assert restored(diskless.node, elsewhere) == "value"


def test_no_backup_replaces_another(diskless, tmp_path):
    for _ in range(2):
        diskless.node._discarded.save(diskless.node.replica.state)
    assert len(list(tmp_path.iterdir())) == 2


def test_the_status_counts_the_earlier_backups_of_its_report_and_their_names_sort_by_time(
    diskless, tmp_path, monkeypatch
):
    monkeypatch.setattr(discarded, "utc", lambda: datetime.fromtimestamp(diskless.seconds(), UTC))
    losses, notes = diskless.node.replica.membership.losses, []
    for seconds in (1, 10, 10, 4000):
        diskless.rightNow += seconds
        losses.discard(1, diskless.seconds())
        diskless.node._discarded.save(diskless.node.replica.state)
        assert losses.backup == str(max(tmp_path.iterdir()))
        notes += re.findall(r"\d+ earlier backups?", verdict(diskless.node))
    assert notes == ["1 earlier backup", "2 earlier backups"]


@pytest.mark.parametrize("kind", ["discarded", "backup"])
def test_the_backup_of_a_shard_starts_with_the_options_of_its_node(tmp_path, monkeypatch, logged_errors, kind):
    monkeypatch.chdir(tmp_path)
    named = [StorageAddress.parse(f"{n}=s{n}@127.0.0.1:{n}") for n in (1, 2)]
    me, config = Member("2:a", 2, "s2", "127.0.0.1:2"), Config(replication_factor=1)
    node = StorageNode(Clock(), me, config, named)
    node._rescue("why")
    node._discarded.save(node.replica.state)
    logged_errors.clear()

    archive.restore(next(tmp_path.glob(f"*.{kind}")), tmp_path / "restored")
    DataFolder("restored", "storage", "s2", replica=2, cluster=config.cluster, shard="2 of 2").close()


def test_what_a_crash_has_left_of_a_backup_is_removed_at_the_next_attempt(machine, tmp_path, logged_errors):  # noqa: F811
    for name in ("s1-a.discarded", "s1-b.discarded.new", "s1-b.discarded.new-journal"):
        (tmp_path / name).touch()
    machine.serve()
    machine.node._discarded.save(machine.node.replica.state)
    logged_errors.clear()
    assert [file.suffix for file in tmp_path.glob("*.discarded*")] == [".discarded"] * 2


def test_a_state_that_cannot_be_saved_stays_in_memory_and_is_reported_until_it_is(diskless, full_disk, tmp_path):
    size = diskless.node.replica.state.store.bytes
    diskless.lose()
    diskless.pump([1000] * 4)
    assert list(tmp_path.iterdir()) == []
    assert "only in memory" in verdict(diskless.node)
    assert used(diskless.node.replica.state) == size

    full_disk.clear()
    diskless.advance(discarded.RETRY_INTERVAL)
    assert "only in memory" not in verdict(diskless.node)
    assert used(diskless.node.replica.state) == 0
    assert restored(diskless.node, tmp_path) == "value"


@pytest.mark.parametrize("problem", [MemoryError(), RuntimeError("can't start new thread")])
def test_the_attempts_go_on_after_one_has_lacked_memory_or_a_thread(diskless, full_disk, tmp_path, problem):
    diskless.lose()
    full_disk.clear()
    diskless.getThreadPool = Mock(side_effect=[problem, Mock()])
    diskless.advance(discarded.RETRY_INTERVAL)
    assert "only in memory" in verdict(diskless.node)
    diskless.advance(discarded.RETRY_INTERVAL)
    assert restored(diskless.node, tmp_path) == "value"


@pytest.mark.parametrize("has_room", [False, True])
def test_a_stop_makes_a_last_attempt_and_its_exit_status_tells(diskless, full_disk, tmp_path, has_room):
    diskless.lose()
    if has_room:
        full_disk.clear()
    diskless.node.stop()
    assert len(list(tmp_path.iterdir())) == has_room
    exits = [call.args[-1] for call in diskless.addSystemEventTrigger.call_args_list]
    assert exits == ([] if has_room else [os.EX_TEMPFAIL])
    assert not diskless.getDelayedCalls()


def test_a_node_with_a_disk_saves_there_and_reports_it_after_a_restart(machine, tmp_path, monkeypatch, logged_errors):  # noqa: F811
    machine.serve()
    machine.answer(Write("key", "value"))
    give_up(machine, monkeypatch, Discarded(machine.node.replica.state), GivenUp((VERSION,)))
    logged_errors.clear()
    for file in (*tmp_path.glob("*.discarded"), tmp_path / "orphans-1"):
        os.utime(file, (0, 0))
    restarted = StorageNode(machine, ME, Config(), (), disk=(machine.log, machine.recovered))
    restarted.fill_service_status = lambda status: None
    assert restored(restarted, tmp_path) == "value"
    assert "earlier backup" not in verdict(restarted)

    give_up(machine, monkeypatch, GivenUp((VERSION,)))
    restarted = StorageNode(machine, ME, Config(), (), disk=(machine.log, machine.recovered))
    assert "newest orphans file" in verdict(machine.node)
    assert "newest orphans file" in verdict(restarted)


@pytest.mark.parametrize("file", ["backup", "orphans"])
def test_a_node_with_a_disk_exits_if_it_cannot_save(machine, full_disk, tmp_path, monkeypatch, logged_errors, file):  # noqa: F811
    monkeypatch.setattr(disk_log, "write_synced", write_a_part)
    machine.serve()
    before = set(tmp_path.iterdir())
    give_up(machine, monkeypatch, Discarded(machine.node.replica.state) if file == "backup" else GivenUp((VERSION,)))
    assert ["still in its data directory" in event["problem"] for event in logged_errors] == [True]
    logged_errors.clear()
    assert machine.exits == [FAILED]
    assert set(tmp_path.iterdir()) == before


def test_a_node_with_a_disk_saves_nowhere_else(machine, tmp_path, monkeypatch, logged_errors):  # noqa: F811
    """In a container, any other directory would be lost with the process."""
    (elsewhere := tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(elsewhere)
    monkeypatch.setenv("TMPDIR", str(elsewhere))
    fill_only(tmp_path, monkeypatch)
    machine.serve()
    give_up(machine, monkeypatch, Discarded(machine.node.replica.state))
    logged_errors.clear()
    assert (machine.exits, list(elsewhere.iterdir())) == ([FAILED], [])


def test_a_backup_is_enough_if_there_is_no_room_for_the_orphans_too(machine, monkeypatch, logged_errors):  # noqa: F811
    monkeypatch.setattr(disk_log, "write_synced", write_a_part)
    machine.serve()
    give_up(machine, monkeypatch, Discarded(machine.node.replica.state), GivenUp((VERSION,)))
    logged_errors.clear()
    assert machine.exits == []
    assert machine.log.last_discarded_at() > 0


def test_the_time_for_saving_does_not_count_as_a_slow_sync(machine):  # noqa: F811
    machine.serve()
    machine.log.on_timed = timed = Mock()
    machine.node.cmd_write(Write("key", "value"))
    machine.rightNow += 8.0
    machine.log.keep([VERSION])
    machine.confirm()
    timed.assert_called_once_with(0.0)


@pytest.mark.parametrize(("full_segments", "is_reported"), [(5, False), (7, True)])
def test_the_status_says_when_checkpoints_fall_behind(machine, tmp_path, full_segments, is_reported):  # noqa: F811
    machine.serve()
    path_of(tmp_path, full_segments * SEGMENT_BYTES).touch()
    assert machine.node.cmd_status(Status()).object["disk"]["backlog"] == full_segments * SEGMENT_BYTES
    assert ("112 MiB behind its log" in verdict(machine.node)) == is_reported
    machine.node.replica.state.store.bytes = SEGMENT_BYTES
    assert "behind its log" not in verdict(machine.node)
