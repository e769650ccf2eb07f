"""The container for compressed items, and its stored format."""

import base64
import json
import zlib

import pytest
from msgspec import Struct

from dida.scheduler.ledger.store import packs
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.slices import finish
from dida.scheduler.ledger.store.table import Table
from tools.harness.ledgers import store

TWINS = "plumless", "buckeroo"
"""They have the same CRC-32."""


class Item(Struct, omit_defaults=True):
    name: str
    alias: str = ""
    time: float = 0.0
    number: int = 0
    text: str = ""


class Stored:
    def __init__(self, records=()):
        self.records = dict(records)
        self.environment = LedgerEnvironment(float, float, int, pack_rows=3, loose_rows=2)
        self.reload()

    def of_kind(self, kind):
        keys = (lambda it: (it.name, it.alias), lambda it: it.time, lambda it: it.number)
        return packs.Packs(self.table, self.environment, kind, Item, *keys)

    def reload(self):
        self.table = Table(self.records)
        self.packs = self.of_kind("Item")
        finish(self.packs.load())

    def commit(self):
        writes, _ = self.table.flush()
        store(self.records, writes)
        return writes

    def add(self, *names):
        self.packs.add([Item(name) if isinstance(name, str) else name for name in names])
        self.commit()

    def found(self, name):
        return [item.name for item in self.packs.find(name)]


@pytest.fixture
def it():
    return Stored()


def test_a_pack_is_stored_as_lines_of_json_in_zlib_with_an_index_of_checksums(it):
    it.add(Item("é", "b", time=5.0, number=9), Item("c", time=2.0, number=4))
    row = json.loads(it.records["Pack/Item/1"])
    data, index = (base64.b64decode(row.pop(field)) for field in ("data", "index"))
    assert zlib.decompress(data).decode() == '{"name":"é","alias":"b","time":5.0,"number":9}\n' + (
        '{"name":"c","time":2.0,"number":4}'
    )
    assert index.hex(" ", 5) == "0e048d3e00 71beeff900 06b9df6f01"
    assert row == {"id": "Item/1", "kind": "Item", "number": 1, "count": 2, "earliest": 2.0, "time": 5.0, "last": 9}


@pytest.mark.parametrize("name", ['a"b', "a\\b", "a\nb", "a\u2028b", "\x00", "…", "\U0001f600"])
def test_any_name_is_found(it, name):
    it.add("first", name, "last")
    it.reload()
    assert [it.found(each) for each in (name, "last", name + "x")] == [[name], ["last"], []]


def test_a_name_that_cannot_be_stored_is_not_found(it):
    it.add("a")
    assert it.found("\ud800") == it.found("") == []


def test_items_with_one_name_come_newest_first_and_once_each(it):
    it.add(Item("a", "x"), Item("x", "x"))
    it.add(Item("b", "x"))
    assert it.found("x") == ["b", "x", "a"] == [item.name for item in it.packs.newest_first()]
    it.packs.remove("x", lambda item: item.name != "x")
    assert it.found("x") == ["x"]


@pytest.mark.parametrize("together", [False, True])
def test_a_matching_hash_is_not_enough(it, together):
    one, other = TWINS
    it.add(one)
    assert it.packs.may_have(other) and not it.found(other)
    it.packs.remove(other)
    assert it.found(one) == [one]
    it.packs.remove(one)
    it.add(one, other) if together else (it.add(one, "a"), it.add(other))
    it.packs.remove(one)
    assert (it.found(one), it.found(other)) == ([], [other])


def test_a_hash_is_not_found_across_two_entries(it, monkeypatch):
    monkeypatch.setattr(packs, "_hash", bytes.fromhex)
    monkeypatch.setattr(packs, "BUCKETS", 1)
    it.add("aabbccdd", "bbccdd00", "00000001")
    assert not it.packs.may_have("ccdd0000")
    assert it.found("bbccdd00") == ["bbccdd00"]
    it.add("07070707", "00000002")
    it.add("00000003", "00000000")  # the entry 00000003 00000003 has these bytes twice
    for pack in it.packs:
        names = [item.name for item in it.packs.items(pack)]
        assert all(map(it.found, names))
        it.packs.drop(pack)
        assert not any(map(it.packs.may_have, names))


def test_a_dropped_pack_takes_only_its_own_entries_out_of_the_index(it, monkeypatch):
    """The last entry, 00000001 00000003, also spans the first two."""
    monkeypatch.setattr(packs, "_hash", bytes.fromhex)
    monkeypatch.setattr(packs, "BUCKETS", 1)
    names = "aabbccdd", "00000003", "00000001"
    for name in names:
        it.add(name)
    it.packs.remove(names[2])
    assert [it.found(name) for name in names] == [[names[0]], [names[1]], []]


def test_a_deletion_leaves_the_pack_as_if_the_item_had_never_been_in_it(it):
    kept = Item("a", "first", time=2.0), Item("c", "last", time=3.0)
    it.add(Item("old", time=1.0), kept[0], Item("secret", "alias", time=9.0), kept[1])
    assert it.found("secret")
    it.packs.remove("secret")
    it.packs.remove_from(it.packs.oldest(), lambda item: item.name == "old")
    assert not (it.found("secret") or it.packs.may_have("alias"))
    assert (it.found("first"), it.found("last")) == (["a"], ["c"])
    other = Stored()
    other.add(*kept)
    assert it.commit() == other.records
    assert (it.packs.count, it.packs.bytes) == (2, other.packs.bytes)
    assert it.packs.due(3.0) and not it.packs.partly_due(1.5)


def test_a_pack_goes_with_its_last_item_and_can_no_longer_be_read(it):
    it.add("a")
    pack = it.packs.oldest()
    it.packs.remove("a")
    assert it.commit() == {"Pack/Item/1": None}
    assert (it.packs.count, it.packs.bytes, len(it.packs), it.packs.items(pack)) == (0, 0, 0, [])
    assert it.packs.oldest() is it.packs.due(9.0) is it.packs.partly_due(9.0) is None


def test_a_new_pack_never_takes_the_place_of_another(it):
    for name in "abcdefghijk":
        it.add(name)
    it.packs.remove("a")
    it.commit()
    it.reload()
    it.packs.remove("k")
    it.add("z")
    assert [pack.number for pack in it.packs] == [*range(2, 11), 12]
    assert "".join(item.name for item in it.packs.newest_first()) == "zjihgfedcb"


def test_a_batch_is_busy_after_a_bounded_number_of_rewrites(it):
    names = [f"n{number}" for number in range(3 * packs.MAX_REWRITES)]
    it.add(*names)
    for _ in range(2):
        for _ in range(packs.MAX_REWRITES):
            assert not it.packs.is_busy
            it.packs.remove(names.pop())
        assert it.packs.is_busy
        it.commit()


def test_many_or_large_items_take_several_packs(it):
    it.add(*map(str, range(300)))
    it.add(*(Item(name, text="x" * (packs.MAX_BYTES // 3)) for name in "abc"))
    it.add(Item("huge", text="x" * 2 * packs.MAX_BYTES))
    assert [pack.count for pack in it.packs] == [256, 44, 2, 1, 1]
    assert all(it.found(name) == [name] for name in ("255", "256", "c", "huge"))


def test_loading_pauses_decompresses_nothing_and_keeps_kinds_apart(it, monkeypatch):
    for number in range(3 * packs.PACKS_PER_SLICE):
        it.add(Item(str(number), number=number % 7))
    it.of_kind("Other").add([Item("0", number=99)])
    it.commit()
    it.table = Table(it.records)
    loaded = it.of_kind("Item")
    monkeypatch.setattr(zlib, "decompress", None)
    assert len(list(loaded.load())) == 3
    assert (loaded.count, loaded.bytes, loaded.last) == (it.packs.count, it.packs.bytes, 6)


def test_only_a_few_packs_stay_decompressed(it):
    for name in "abcdefgh":
        it.add(name)
        assert it.found(name)
    assert len(it.packs._cache) == packs.MAX_CACHED_PACKS


def test_packs_are_due_by_the_times_of_their_items(it):
    it.add(Item("a", time=1.0), Item("b", time=9.0))
    it.add(Item("c", time=4.0), Item("d", time=5.0))
    first, second = it.packs
    assert [it.packs.due(time) for time in (4.9, 5.0)] == [None, second]
    assert [it.packs.partly_due(time) for time in (0.9, 1.0)] == [None, first]


def test_a_pack_is_due_only_beyond_the_loose_rows(it):
    assert [it.packs.is_due(loose) for loose in (4, 5)] == [False, True]
