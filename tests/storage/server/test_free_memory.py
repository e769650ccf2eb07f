"""A storage node gives back the memory of what it no longer holds."""

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import LedgerCommit
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Forgotten
from dida.storage.replication.records.executed import split
from dida.storage.server import disk_log, free_memory
from dida.storage.server.free_memory import FreeMemory
from dida.storage.server.node import StorageNode
from tests.support.lives import ME, write

MIB = 2**20


@pytest.fixture
def trims(monkeypatch):
    calls = []
    for module in (free_memory, disk_log):
        monkeypatch.setattr(module, "trim_heap", lambda: calls.append(None))
    return calls


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [([10, 500, 500], 0), ([20, 13], 0), ([20, 16, 12, 12], 1), ([800, 701], 0), ([800, 750, 700, 690, 600], 2)],
)
def test_the_heap_is_trimmed_only_when_the_state_has_shrunk_by_much(trims, sizes, expected):
    memory = FreeMemory()
    split("session:1")
    for size in sizes:
        memory.tick(size * MIB)
    assert len(trims) == expected
    assert (split.cache_info().currsize == 0) == (expected > 0)


def test_trimming_calls_the_c_library_if_it_can(monkeypatch):
    calls = []
    for library in (SimpleNamespace(), SimpleNamespace(malloc_trim=calls.append)):
        monkeypatch.setattr("ctypes.CDLL", lambda name, library=library: library)
        free_memory.trim_heap()
    assert calls == [0]


def test_deleted_rows_leave_nothing_behind(trims, monkeypatch):
    monkeypatch.setattr(free_memory, "MIN_FREED_BYTES", 100_000)
    clock = Clock()
    node = StorageNode(clock, Member("1:life", 1, "s1", "localhost:1"), Config(), ())
    node.start()
    for text in ("x" * 1000, None):
        assert not trims
        for batch in range(20):
            clock.advance(0.1)
            node.cmd_ledger_commit(LedgerCommit({}, {f"{batch}/{row}": text for row in range(20)}))
        clock.pump([0.1] * 5)
    state = node.replica.state
    assert trims
    assert (state.store.bytes, state.store.ledger_tombstones, state.unsettled, state.log.size) == (0, {}, {}, 0)
    assert state.executed.size <= 1
    node.stop()


@pytest.mark.parametrize("size", [100, 2000])
def test_the_heap_is_trimmed_after_a_start_with_a_long_log(tmp_path, trims, monkeypatch, size):
    monkeypatch.setattr(disk_log, "MIN_FREED_BYTES", 1000)
    monkeypatch.setattr(disk_log._Writer, "start", lambda *arguments: None)
    monkeypatch.setattr(disk_log._Writer, "write", lambda *arguments: None)
    write(tmp_path, [Forgotten(("x" * size,)), Forgotten(())])
    log = disk_log.DiskLog(Clock(), SimpleNamespace(name="", replaces="", path=tmp_path, lock=0))
    log.recover(Config(), ME, 0.0)
    log.start()
    assert len(trims) == (size > 1000)
