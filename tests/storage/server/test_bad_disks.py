"""A storage node and its data directory, with a clock, and with the test in the place of the log's writer."""

import json
import os

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.base.placement import Groups
from dida.client.requests.health import health_of
from dida.errors import UserError
from dida.protocols.line_server import LineServerFactory
from dida.protocols.replication.views import Member, View
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Commit, Write
from dida.storage.disk.folder import FIRST_SEGMENT, IDENTITY, TRANSACTIONS_FORMAT, DataFolder
from dida.storage.disk.writer import FAILED
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Began, Forgotten, Promised
from dida.storage.replication.base.outputs import GivenUp, Persist
from dida.storage.server.disk_log import NEVER, open_log
from tests.storage.server import support
from tests.storage.server.support import DISK_TIMEOUT, ME
from tests.support.lives import write

machine = support.machine

PEER = Member("2:life", 2, "s2", "node:2", "other")


@pytest.mark.parametrize("machine", [0.0, NEVER], indirect=True)
@pytest.mark.parametrize(("is_confirmed", "reply"), [(True, b"#7 ok 1.1 "), (False, b"#7 error unknown-outcome ")])
def test_a_tagged_write_waits_for_the_disk_until_its_deadline(machine, is_confirmed, reply):
    machine.serve()
    server, transport = LineServerFactory(machine.node, machine).buildProtocol(None), StringTransport()
    server.makeConnection(transport)
    server.dataReceived(grammar.encode(Write("k", "v", deadline=0.5), "7") + b"\nping\n")
    assert transport.value().startswith(b"ok") and transport.value().count(b"\n") == 1
    transport.clear()

    if is_confirmed:
        machine.confirm()
    machine.pump([0.05] * 10)
    assert transport.value().startswith(reply)


@pytest.mark.parametrize("machine", [NEVER], indirect=True)
def test_a_promise_is_synced_in_every_mode(machine):
    machine.log.start()
    machine.confirm()
    machine.log.write(Persist(1, (Forgotten(("session",)),), True))
    assert not machine.confirm()
    machine.log.write(Persist(2, (Promised(2, PEER.incarnation),), True))
    assert machine.confirm()


@pytest.mark.parametrize("machine", [0.0, NEVER], indirect=True)
def test_no_entry_counts_before_the_writer_has_confirmed_it(machine):
    machine.log.start()
    machine.confirm()
    marks = []
    machine.log.on_synced = lambda mark, for_certain: marks.append(mark)
    for mark in (1, 2):
        machine.log.write(Persist(mark, (Forgotten(("session",)),), True))
    assert marks == []
    machine.confirm()
    assert marks == [1]


FAILURES = {
    "an error": lambda machine: machine.writer.dataReceived(b"failed input/output error\n"),
    "a dead writer": lambda machine: machine.writer.connectionLost(),
    "a timeout": lambda machine: machine.pump([1] * DISK_TIMEOUT),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_disk_ends_the_node(failure, machine, logged_errors):
    machine.log.start()
    FAILURES[failure](machine)
    logged_errors.clear()
    assert machine.exits == [FAILED]


def test_a_member_that_finds_corruption_exits(machine, logged_errors):
    machine.serve()
    context = machine.node.replica.context
    context.enter(View(2, ME.incarnation, (ME, PEER)), {})
    context.complete = True
    machine.writer.dataReceived(b"rot a segment can't be read\n")
    logged_errors.clear()
    assert machine.exits == [FAILED]


def test_the_last_member_that_finds_corruption_saves_a_backup_and_refuses_writes(machine, tmp_path, logged_errors):
    machine.serve()
    assert machine.answer(Write("key", "before")).startswith("ok")
    machine.writer.dataReceived(b"rot a segment can't be read\n")
    logged_errors.clear()
    assert machine.exits == []
    assert [b"before" in file.read_bytes() for file in tmp_path.glob("*.backup")] == [True]
    assert machine.answer(Write("key", "after")).startswith("error storage-full")


def test_the_format_is_raised_when_transactions_are_enabled(machine, tmp_path):
    machine.serve()
    assert machine.answer(Commit(writes={"key": "value"})).startswith("ok")
    assert json.loads((tmp_path / IDENTITY).read_text())["format"] == TRANSACTIONS_FORMAT


def test_discarded_versions_are_saved_as_orphans(machine, tmp_path, monkeypatch):
    machine.serve()
    version = {"key": "key", "version": "1.1", "value": "value"}
    outputs = iter([[GivenUp((version,))]])
    monkeypatch.setattr(machine.node.replica, "tick", lambda now: next(outputs, []))
    machine.run()
    assert [json.loads(file.read_text()) for file in tmp_path.glob("orphans-1")] == [version]


@pytest.fixture
def corrupt(tmp_path):
    """A data directory with a changed byte in what was synced."""
    path = tmp_path / "data"
    DataFolder(str(path), "storage", ME.id).close()
    write(path, [Began("1:former", 10), Forgotten(("session",))])
    for segment in path.glob("log-*"):
        segment.write_bytes(segment.read_bytes().replace(b"former", b"farmer"))
    return path


def start(path, replicas):
    return open_log(Clock(), str(path), ME, Config(), Groups(replicas, None), 0.0, DISK_TIMEOUT)[0]


def test_a_corrupt_directory_is_set_aside_and_the_next_one_remembers_that(corrupt, logged_errors):
    log = start(corrupt, {1, 2})
    logged_errors.clear()
    assert log.replaces == "data.bad-1"
    assert (corrupt.with_name("data.bad-1") / FIRST_SEGMENT).exists()


def test_a_groups_only_node_refuses_to_start_with_a_corrupt_directory(corrupt):
    with pytest.raises(UserError, match="restore a backup"):
        start(corrupt, {1})
    assert list(corrupt.parent.iterdir()) == [corrupt]


def test_an_unreadable_file_stops_the_start_and_changes_nothing(tmp_path):
    path = tmp_path / "data"
    DataFolder(str(path), "storage", ME.id).close()
    (path / FIRST_SEGMENT).unlink()
    (path / FIRST_SEGMENT).mkdir()  # permissions would not stop root
    with pytest.raises(UserError, match="can't be read"):
        start(path, {1, 2})
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(("age", "is_reported"), [(3500, True), (3700, False)])
def test_discarded_updates_are_reported_for_an_hour_despite_a_restart(machine, tmp_path, age, is_reported):
    for name, written_at in (("orphans-1", -86_400), ("orphans-2", 0)):
        machine.log.keep([{"key": "key", "version": "1.1", "value": "value"}])
        os.utime(tmp_path / name, (written_at, written_at))
    machine.advance(age)
    machine.serve()
    status = {"id": "s1", "role": "storage", "url": "http://a:1", "state": "ready", "pid": 1}
    status |= machine.node.replica.status(machine.seconds())
    assert str(health_of([status])).startswith("degraded: updates were discarded") == is_reported


@pytest.mark.parametrize("machine", [60.0, NEVER], indirect=True)
def test_a_few_large_entries_are_synced_in_every_mode(machine):
    """Unsynced updates stay in memory and in each checkpoint, and too many of them make a node refuse writes."""
    machine.log.start()
    machine.confirm()
    unsynced = []
    for mark in range(1, 7):
        machine.log.write(Persist(mark, (Forgotten(("x" * 3 * 2**20,)),), True))
        assert not machine.confirm()
        machine.confirm()
        unsynced.append(machine.log.unsynced)
    assert unsynced == [1, 2, 0, 1, 2, 0]
