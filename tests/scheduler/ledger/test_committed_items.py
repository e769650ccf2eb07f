"""Readers of a stream see only what a failover cannot take back."""

from dida.protocols.wire.live import Items
from dida.scheduler.ledger.store.effects import Streamed
from tools.harness.ledgers import StoredLedger


def emit(stored, run, value):
    stored.jobs.streams.append(run, stored.jobs.all[run], Items(0, values=[value]))


def save(stored, effects):
    for effect in effects:
        if isinstance(effect, Streamed):
            stored.jobs.streams.on_saved(effect)


def read(stored, run, after=0):
    return [value for items in stored.jobs.streams.read(run, after) for value in items.values]


def test_an_item_is_read_only_once_its_batch_is_committed():
    stored = StoredLedger()
    run = stored.submit()
    emit(stored, run, "1")
    assert read(stored, run) == []
    stored.advance()
    emit(stored, run, "2")  # while the first batch is on its way to the storage
    assert read(stored, run) == []
    save(stored, stored.effects)
    assert read(stored, run) == ["1"]
    assert read(stored, run, after=1) == []
    stored.advance()
    save(stored, stored.effects)
    assert read(stored, run) == ["1", "2"]


def test_a_new_leader_shows_the_committed_items_and_no_later_ones():
    stored = StoredLedger()
    run = stored.submit()
    emit(stored, run, "1")
    stored.advance()
    emit(stored, run, '"lost"')
    stored.fail_over()
    emit(stored, run, '"not yet"')
    assert read(stored, run) == ["1"]
