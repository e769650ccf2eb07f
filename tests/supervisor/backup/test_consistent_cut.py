"""A backup has each batch of the ledger as a whole or not at all, whenever it begins."""

from types import SimpleNamespace

import msgspec
import pytest

from dida.protocols.wire.backups import BackupRecords
from dida.protocols.wire.results import PutResult
from dida.scheduler.ledger.leading import leadership
from dida.scheduler.ledger.store.effects import Acknowledge, LedgerEnvironment
from dida.scheduler.ledger.store.packs import Packs
from dida.scheduler.ledger.store.rows import Pack, StoredResult
from dida.scheduler.ledger.store.table import STAGED, Table
from dida.storage.server.snapshots import Snapshots
from dida.supervisor.backup import restoring
from tools.harness.leaders import LeadingScheduler

KEYS = [f"key{number}" for number in range(9)]


def recovered_results(snapshots):
    """Read a snapshot to its end, and return the keys of the loose and of the packed results after a recovery."""
    parts = iter(lambda: snapshots.answer(BackupRecords("next", "backup"), "1 of 1", 0.0).object, {})
    repository = SimpleNamespace(read_lines=lambda name: (msgspec.json.decode(msgspec.json.encode(it)) for it in parts))
    state = restoring.load_records(repository, SimpleNamespace(name="", groups=[SimpleNamespace(versions=1)]), 1).state
    restoring.replace_leader(state, "sc1:1")
    rows = {key: versions[0][1] for key, versions in state.store.page("", 1000, ledger=True)[0].items()}
    assert not any(key.startswith(STAGED) for key in rows)
    table = Table(rows)
    packs = Packs(table, None, "Result", StoredResult, lambda row: (row.id,), lambda row: 0.0)
    list(packs.load())
    return list(table[StoredResult]), [row.id for row in packs.newest_first()]


@pytest.mark.parametrize("is_staged", [False, True])
def test_a_backup_neither_loses_nor_doubles_rows_that_move_into_a_pack(monkeypatch, is_staged):
    scheduler = LeadingScheduler()
    ledger = scheduler.ledger
    for key in KEYS:
        ledger.results.put(PutResult(key, "value"), scheduler.wall(), False)
    ledger.table.effects.append(Acknowledge())
    scheduler.tick(1.0)
    assert not ledger.table[Pack]
    backups = []
    result_of = scheduler.result_of

    def begin_backup():
        backups.append(Snapshots(scheduler.storage.node._replica))
        backups[-1].answer(BackupRecords("begin", "backup"), "1 of 1", scheduler.storage.node.now)

    def after_a_backup_has_begun(query):
        begin_backup()
        return result_of(query)

    scheduler.result_of = after_a_backup_has_begun
    monkeypatch.setattr(LedgerEnvironment, "loose_rows", 1)
    monkeypatch.setattr(LedgerEnvironment, "pack_rows", 4)
    if is_staged:
        monkeypatch.setattr(leadership, "MAX_KEYS", 3)
    scheduler.tick(1.0)
    scheduler.tick(1.0)  # results are packed once for each batch, and the first one had begun
    begin_backup()

    found = [recovered_results(each) for each in backups]
    assert len(found) > (6 if is_staged else 1)
    assert [len(packed) for _, packed in (found[0], found[-1])] == [0, 8]
    assert [sorted(loose + packed) for loose, packed in found] == [KEYS] * len(found)
