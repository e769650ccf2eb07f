"""Packed results answer as loose ones do, through replacements, deletions, expiry, failovers and a lack of room."""

import base64
import json
import zlib
from random import Random
from uuid import UUID

import pytest

from dida.blobs.references import PREFIX
from dida.protocols.wire.results import GetResults, PutResult
from dida.scheduler.ledger.ended import results
from dida.scheduler.ledger.store import packs
from dida.scheduler.ledger.store.effects import Acknowledge
from dida.scheduler.ledger.store.rows import StoredResult
from tests.support.examples import examples
from tools.harness.ledgers import StoredLedger


class Stored(StoredLedger):
    def __init__(self, pack_rows=3, loose_rows=2):
        super().__init__(pack_rows=pack_rows, loose_rows=loose_rows)

    def put(self, key, value="v", crowded=False, **fields):
        return self.ledger.results.put(PutResult(key, value, **fields), self.wall, crowded)

    def fill(self, count=5, prefix="k", **fields):
        for number in range(count):
            self.put(f"{prefix}{number}", **fields)
            self.advance()

    def page(self, *keys):
        return self.ledger.results.page(GetResults(dict.fromkeys(keys, 0)))

    def read(self, *keys):
        return {key: value for key, (_, value) in self.page(*keys)["results"].items()}

    @property
    def loose(self):
        return sorted(key.removeprefix("Result/") for key in self.records if key.startswith("Result/"))

    @property
    def packed(self):
        """The keys in the committed packs."""
        rows = (json.loads(text) for key, text in self.records.items() if key.startswith("Pack/"))
        lines = (line for row in rows for line in zlib.decompress(base64.b64decode(row["data"])).split(b"\n"))
        return sorted(json.loads(line)["id"] for line in lines)


@pytest.fixture
def it():
    return Stored()


@pytest.mark.parametrize("finality", ["finished", "sealed"])
def test_one_batch_replaces_the_older_results_by_a_pack(it, finality):
    it.fill(4, finality=finality)
    assert not it.packed
    it.put("k4", finality=finality)
    it.advance()
    assert (it.packed, it.loose) == (["k0", "k1", "k2"], ["k3", "k4"])
    it.fail_over()
    assert it.page("k0", "k4", "k5")["results"] == {"k0": (1, "v"), "k4": (5, "v")}
    assert not it.ledger.results.page(GetResults({"k0": 1}))["results"]


def test_the_kinds_of_packs_and_the_members_of_their_items_never_change(it):
    it.fill(finality="sealed", ttl=5.0)
    it.fill(prefix="f")
    data = zlib.decompress(base64.b64decode(json.loads(it.records["Pack/SealedResult/1"])["data"]))
    assert data.startswith(b'{"id":"k0","value":"v","revision":1,"until":1000005.0,"finality":"sealed"}\n')
    assert "Pack/Result/1" in it.records


@pytest.mark.parametrize(
    "fields",
    [
        {"finality": "interim"},
        {"group": "open"},
        {"value": f"{PREFIX}{'0' * 64}"},
        {"value": "x" * (results.MAX_PACKED_VALUE_CHARS + 1)},
        {"key": ""},
    ],
)
def test_what_may_change_or_names_a_blob_stays_loose(it, fields):
    it.put(**{"key": "first", **fields})
    it.fill()
    assert it.packed == ["k0", "k1", "k2"]
    assert it.read(fields.get("key", "first"))


def test_the_results_of_a_closed_group_are_packed_and_it_stays_closed(it):
    it.put("member", group="g", weight=1)
    it.put("g")
    it.fill(3)
    assert it.packed == ["g", "k0", "member"]
    assert it.put("g/late", group="g", weight=1) == 0
    assert not it.read("g/late")


def test_a_leader_packs_what_has_gathered_in_bounded_batches():
    it = Stored(loose_rows=1000)
    it.fill(41)
    assert len(it.loose) == 41
    it.environment.loose_rows = 2
    counts = []
    for _ in range(4):
        it.ledger.tick()
        it.advance()
        counts.append((len(it.packed), any(isinstance(each, Acknowledge) for each in it.effects)))
    assert counts == [(12, True), (24, True), (36, True), (39, False)]


def test_large_values_make_smaller_packs():
    it = Stored(pack_rows=100, loose_rows=0)
    it.fill(100, value="x" * results.MAX_PACKED_VALUE_CHARS)
    assert len(it.packed) * results.MAX_PACKED_VALUE_CHARS == packs.MAX_BYTES


@pytest.mark.parametrize("value", [None, "new"])
def test_a_deleted_or_replaced_result_leaves_its_pack_in_the_same_batch(it, value):
    it.fill()
    it.put("k1", value)
    it.advance()
    assert it.packed == ["k0", "k2"]
    it.fail_over()
    assert it.read("k1").get("k1") == value


def test_a_packed_result_stays_sealed_and_sensitive_until_it_is_deleted(it):
    it.fill(finality="sealed", sensitive=True)
    it.put("k0", "other")
    assert it.page("k0") == {"results": {"k0": (1, "v")}, "sensitive": True}
    it.put("k0", None)
    assert not it.read("k0")


def test_revisions_go_on_from_those_in_packs():
    it = Stored(loose_rows=0)
    it.fill(3)
    it.fail_over()
    assert not it.loose and it.ledger.results.saved == 3
    it.put("k2", "new")
    assert it.page("k2")["results"] == {"k2": (4, "new")}


def test_an_expired_result_is_hidden_at_once_and_its_key_is_free(it):
    it.put("short", ttl=10.0, finality="sealed")
    it.fill(4, ttl=100.0, finality="sealed")
    it.advance(9.0)
    assert it.read("short")
    it.wall += 1.0
    assert not it.read("short")
    assert it.put("member", group="short", weight=1) == 1
    it.put("short", "again", finality="interim")
    it.advance()
    assert (it.read("short"), it.packed) == ({"short": "again"}, ["k0", "k1"])


def test_a_member_of_an_open_group_is_not_hidden_before_the_last(it):
    it.put("first", ttl=10.0, group="g")
    it.put("last", ttl=100.0, group="g")
    it.wall += 50.0
    assert it.read("first")


def test_a_jump_of_the_clock_hides_and_deletes_nothing(it):
    it.fill(ttl=100.0)
    it.wall += 10**6
    it.advance()
    assert len(it.read("k0", "k4")) == 2


def test_a_pack_goes_with_its_last_result():
    it = Stored(loose_rows=0)
    for ttl in (10.0, 30.0, 20.0):
        it.put(str(ttl), ttl=ttl)
    it.advance()
    it.advance(29.0)
    assert len(it.packed) == 3
    it.advance(1.0)
    assert list(it.records) == ["Format/ledger"]


def test_a_result_that_never_expires_does_not_keep_expired_ones(it):
    it.put("short", ttl=1.0)
    it.put("longer", ttl=results.EXPIRED_IN_PACK_SECONDS)
    it.fill(3)
    it.advance(results.EXPIRED_IN_PACK_SECONDS)
    assert it.packed == ["k0", "longer", "short"]
    it.advance(1.0)
    assert it.packed == ["k0"]


def test_expiry_and_deletions_share_the_rewrites_of_a_batch(it, monkeypatch):
    monkeypatch.setattr(packs, "MAX_REWRITES", 1)
    it.put("short", ttl=1.0)
    it.fill(7)
    assert not it.ledger.results.must_wait(PutResult("k2"))
    it.put("k2", None)
    assert [it.ledger.results.must_wait(PutResult(key)) for key in ("k3", "k6", "new")] == [True, False, False]
    it.advance(results.EXPIRED_IN_PACK_SECONDS + 1)
    assert "short" in it.packed
    it.advance()
    assert "short" not in it.packed


def noise(rng, size=100):
    return rng.randbytes(size).hex()


def test_the_oldest_results_go_first_whether_packed_or_not(it, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 20_000)
    rng, keys = Random(0), ["large", *(f"f{number}" for number in range(5)), *(f"s{number}" for number in range(99))]
    it.put("interim", finality="interim")
    it.put("large", "x" * (results.MAX_PACKED_VALUE_CHARS + 1))
    for count, key in enumerate(keys[1:], 2):
        it.put(key, noise(rng), finality="sealed" if key[0] == "s" else "finished")
        it.advance()
        kept = list(it.read(*keys))
        assert kept == keys[count - len(kept) : count]
        assert it.ledger.results.dropped == count - len(kept)
    assert 40 < len(kept) < 70 and it.read("interim")
    (problem,) = it.ledger.results.problems()
    assert "ignore_result" in problem


def test_interim_results_go_last_and_an_open_group_never(it, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 3 * (results.ROW_BYTES + 1))
    it.put("member", group="g")
    for key, finality in (("a", "interim"), ("b", "finished"), ("c", "interim")):
        it.put(key, finality=finality)
    assert [*it.read(*"abc")] == [*"ac"]
    it.put("d", "x" * results.BUDGET_BYTES)
    assert [*it.read("member", *"abcd")] == ["member", "d"]


def test_the_newest_results_keep_their_share_beside_a_large_open_group(it, monkeypatch):
    size = results.ROW_BYTES + 1
    monkeypatch.setattr(results, "BUDGET_BYTES", int(2 * size / results.NEWEST_RESULTS_SHARE))
    it.put("member", "x" * (results.BUDGET_BYTES - results.ROW_BYTES), group="g")
    for key in "abc":
        it.put(key)
    assert [*it.read(*"abc")] == [*"bc"]


def test_a_success_that_is_deleted_no_longer_uses_the_share_of_the_newest(it):
    it.put("large", "x" * int(results.NEWEST_RESULTS_SHARE * results.BUDGET_BYTES), finality="sealed")
    it.put("large", None)
    it.put("failure", "x" * int(results.NEWEST_RESULTS_SHARE * results.BUDGET_BYTES / 2))
    it.put("success", finality="sealed")
    it.put("next", "x" * int(results.NEWEST_RESULTS_SHARE * results.BUDGET_BYTES / 2), crowded=True)
    assert [bool(it.ledger.results.get(key)) for key in ("failure", "success")] == [False, True]


def test_dropping_a_pack_counts_only_results_that_had_not_expired(it, monkeypatch):
    it.put("short", ttl=1.0)
    it.fill(4)
    it.advance(1.0)
    monkeypatch.setattr(results, "BUDGET_BYTES", 1300)
    it.put("new")
    assert it.ledger.results.dropped == 2


def test_a_crowded_storage_drops_no_more_than_it_must_and_successes_first(it, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 64 * 3000)
    it.fill(11, "failure")
    it.fill(59, "success", finality="sealed")
    for number in range(90):
        it.put(f"new{number}", crowded=True, finality="sealed")
        it.advance()
        assert 60 <= len(it.packed + it.loose) <= 72
    assert len(it.read(*(f"failure{number}" for number in range(11)))) == 11
    assert "--max-memory" in it.ledger.results.problems()[0]
    dropped = it.ledger.results.dropped
    it.fill(30, "later")
    assert it.ledger.results.dropped == dropped


def test_in_a_crowded_storage_the_newest_successes_displace_old_failures(it, monkeypatch):
    monkeypatch.setattr(results, "BUDGET_BYTES", 64 * 3000)
    it.fill(50, "failure")
    it.fill(6, "success", finality="sealed", crowded=True)
    assert len(it.read(*(f"success{number}" for number in range(6)))) == 6
    assert not it.read("failure0")


def test_a_million_results_of_celery_fit_the_budget():
    it, rng = Stored(pack_rows=100, loose_rows=0), Random(0)
    for number in range(400):
        id, done = str(UUID(int=rng.getrandbits(128))), f"2026-01-01T10:00:{number // 12:02}.{rng.randrange(10**6):06}"
        value = {"order": rng.randrange(10**9), "token": noise(rng, 16)}
        meta = {
            "status": "SUCCESS",
            "result": value,
            "traceback": None,
            "children": [],
            "date_done": done,
            "task_id": id,
        }
        it.put(f"celery-task-meta-{id}", f"t{json.dumps(meta)}", ttl=86_400.0, finality="sealed")
        it.advance(rng.random() / 6)
    assert not it.ledger.table[StoredResult]
    assert it.ledger.results._bytes / 400 * 10**6 < 0.8 * results.BUDGET_BYTES


@pytest.mark.parametrize("seed", range(examples(12)))
def test_packing_changes_no_answer(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(packs, "_hash", lambda name: bytes([0, 0, 0, sum(name.encode()) % 5]))
    monkeypatch.setattr(results, "EXPIRED_IN_PACK_SECONDS", 10.0)
    keys, seen = [*(f'k"{number}…' for number in range(24)), "g", "h", "g/1", "h/1"], []
    for loose_rows in (10_000, 2):
        it, rng, answers, most = Stored(loose_rows=loose_rows), Random(seed), [], 0
        for _ in range(150):
            for _ in range(rng.randrange(4)):
                finality = rng.choice(("interim", "finished", "finished", "sealed"))
                value, group = rng.choice((None, "", f"\n{rng.random()}", "v")), rng.choice(("", "", "", "g", "h"))
                fields = {"ttl": rng.choice((0.0, 20.0, 60.0)), "weight": 1, "sensitive": rng.random() < 0.02}
                answers.append(it.put(rng.choice(keys), value, finality=finality, group=group, **fields))
            if rng.random() < 0.1:
                it.fail_over()
            it.advance(1.0)
            answers.append((it.read(*keys), "sensitive" in it.page(*keys)))
            assert len(stored := it.packed + it.loose) == len(set(stored))
            most = max(most, len(it.packed))
        assert bool(most) == (loose_rows == 2)
        seen.append(answers)
    assert seen[0] == seen[1]
