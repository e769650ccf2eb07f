"""How long the ledger remembers the keys of calls and signals, and how much room they take."""

import pytest

from dida.scheduler.ledger.ended import receipts
from dida.scheduler.ledger.ended.receipts import receipt_id
from dida.scheduler.ledger.store.rows import Key
from tools.harness.ledgers import StoredLedger

HOUR, DAY = 3600, 86_400
KEYED, GENERATED = receipt_id(False, "call"), receipt_id(True, "call")


@pytest.fixture(params=["rows", "packs"])
def stored(request):
    return StoredLedger(**({"pack_rows": 1, "loose_rows": 0} if request.param == "packs" else {}))


def pass_time(stored, seconds):
    for _ in range(20):
        stored.advance(seconds / 20)


def test_a_key_lasts_a_day_and_a_generated_id_an_hour_across_leaders(stored):
    stored.jobs.receipts.add(KEYED, "one")
    stored.jobs.receipts.add(GENERATED, "other")
    found = []
    for seconds in (HOUR - 10, 20, DAY - HOUR - 20, 20):
        pass_time(stored, seconds)
        stored.fail_over()
        found.append([stored.jobs.receipts.find(id) for id in (KEYED, GENERATED)])
    assert found == [["one", "other"], ["one", None], ["one", None], [None, None]]

    pass_time(stored, HOUR)
    assert stored.jobs.receipts.bytes == 0
    assert not [key for key in stored.records if key.startswith(("Key/", "Pack/"))]


def test_the_oldest_go_beyond_the_budget_and_the_status_says_so(stored, monkeypatch):
    monkeypatch.setattr(receipts, "MAX_BYTES", 10_000)
    ids = [receipt_id(number % 2 == 0, str(number)) for number in range(200)]
    for id in ids:
        stored.jobs.receipts.add(id, "read")
        stored.advance(5)

    is_kept = [stored.jobs.receipts.find(id) is not None for id in ids]
    assert is_kept == sorted(is_kept) and 10 < sum(is_kept) < 100
    assert stored.jobs.receipts.bytes <= 10_000
    assert "exceed their room" in stored.jobs.receipts.notes()[0]

    pass_time(stored, HOUR)
    assert stored.jobs.receipts.notes() == []


def test_a_nearly_full_storage_shrinks_the_budget(stored):
    for number in range(100):
        stored.jobs.receipts.add(receipt_id(False, str(number)), "read")
    stored.jobs.receipts.tick(stored.wall, crowded_limit=64 * 4000)
    assert 0 < stored.jobs.receipts.bytes <= 4000


def test_a_full_storage_gets_no_receipt_until_it_has_room(stored):
    for flags, found in [({"crowded": True, "brimming": True, "stored": 0}, None), ({}, "purged")]:
        stored.ledger.storage = flags
        stored.advance(1)
        stored.jobs.receipts.add(KEYED, "purged")
        assert stored.jobs.receipts.find(KEYED) == found


def test_a_receipt_holds_after_an_earlier_release_has_packed_it_with_the_keys_of_runs():
    stored = StoredLedger(pack_rows=1, loose_rows=0)
    stored.jobs.retention.add_key(Key(KEYED, "one", stored.wall + DAY))
    pass_time(stored, 60)
    assert [key for key in stored.records if key.startswith(("Key/", "Pack/"))] == ["Pack/Key/1"]

    stored.fail_over()
    assert stored.jobs.receipts.find(KEYED) == "one"
