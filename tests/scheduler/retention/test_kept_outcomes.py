"""Outcomes, keys and ids are there just before their limit and gone just after it, as rows and in packs."""

import pytest

from dida.protocols.wire.durable import Revoke
from dida.protocols.wire.live import Items
from dida.protocols.wire.results import PutResult
from dida.protocols.wire.runs import Cancel
from dida.scheduler.executions.failure import Failure
from dida.scheduler.ledger.ended import recent_ids, results, retention
from dida.scheduler.ledger.ended.receipts import receipt_id
from dida.scheduler.ledger.life import tasks
from dida.scheduler.ledger.store.rows import Key
from tools.harness.ledgers import StoredLedger

MINUTE, HOUR, DAY = 60, 3600, 86_400
PAIRS = {"pack_rows": 2, "loose_rows": 0}
"""The limits under which any two items make a pack."""


class Aging(StoredLedger):
    def __init__(self, **limits):
        super().__init__(**limits)
        self.advance()
        self.began = self.wall

    def go_to(self, seconds):
        """Move the clocks to that long after the beginning, and leave a few batches for cleaning up."""
        self.advance(self.began + seconds - self.wall)
        self.advance()
        self.advance()

    def ended(self, how="done", **options):
        run = self.submit(**options)
        if how == "cancelled":
            self.answer(Cancel(run))
        self.advance()
        if how == "done":
            self.finish(run)
        elif how == "failed":
            self.jobs.on_failure(self.jobs.all[run], Failure("no"), 0, 0)
        self.advance()
        return run

    def packed_pair(self, seconds_apart, retry=False):
        """Let two runs with the ids `old` and `new` succeed, and put both into one pack."""
        old = self.ended(id="old", retry=retry)
        self.go_to(seconds_apart)
        new = self.ended(id="new", retry=retry)
        self.environment.pack_rows, self.environment.loose_rows = 2, 0
        self.advance()
        assert self.stored("Job", "Pack") == ["Pack/Run/1"]
        return old, new

    def kept(self, *runs):
        return [run for run in runs if self.jobs.get(run)]

    def known(self, *keys):
        return [key for key in keys if self.jobs.retention.run_of(key)]

    def stored(self, *tags):
        return [key for key in self.records if key.partition("/")[0] in tags]

    def put_result(self, key, ttl, **options):
        self.ledger.results.put(PutResult(key, value="value", ttl=ttl, **options), self.wall, False)

    def results(self, *keys):
        return [key for key in keys if self.ledger.results.get(key)]


@pytest.fixture(params=["same leader", "new leader"])
def go_to(request):
    """Move a ledger's clocks, and perhaps replace its leader just before."""

    def move(it, seconds):
        if request.param == "new leader":
            it.advance()
            it.fail_over()
        it.go_to(seconds)

    return move


@pytest.mark.parametrize("how", ["done", "failed", "cancelled"])
def test_an_outcome_and_all_its_rows_last_seven_days_from_its_end(how, go_to):
    it = Aging()
    run = it.ended(how)
    it.jobs.streams.append(run, it.jobs.all[run], Items(0, values=["1"]))
    it.jobs.answers.publish(run, "name", "1")
    it.jobs.answers.reply(run, "request", "1")
    tags = "Job", "Chunk", "Published", "RequestReply"
    go_to(it, 7 * DAY - 1)
    assert len(it.stored(*tags)) == 4
    go_to(it, 7 * DAY)
    assert it.stored(*tags) == []


def test_an_open_run_and_its_key_never_expire_and_its_age_counts_from_its_end():
    it = Aging()
    running, delayed = it.submit(id="running", retry=True), it.submit(id="delayed", retry=True, delay=100 * DAY)
    it.go_to(40 * DAY)
    assert (it.kept(running, delayed), it.known("running", "delayed")) == ([running, delayed], ["running", "delayed"])

    it.finish(running)
    it.go_to(47 * DAY - 1)
    assert it.kept(running)
    it.go_to(47 * DAY)
    assert it.kept(running, delayed) == [delayed]


def test_each_run_in_a_pack_lasts_its_own_seven_days(go_to):
    it = Aging()
    old, new = it.packed_pair(MINUTE)
    for seconds, runs in ((-1, [old, new]), (0, [new]), (MINUTE - 1, [new]), (MINUTE, [])):
        go_to(it, 7 * DAY + seconds)
        assert it.kept(old, new) == runs
        assert it.stored("Job", "Pack") == (["Pack/Run/1"] if runs else [])


def test_the_oldest_outcome_goes_when_there_is_one_too_many():
    it = Aging(keep=3)
    runs = [it.ended("failed") for _ in range(3)]
    it.go_to(1)
    assert it.kept(*runs) == runs
    runs.append(it.ended("failed"))
    assert it.kept(*runs) == runs[1:]


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_the_oldest_outcome_goes_when_there_is_one_byte_too_many(missing_bytes, monkeypatch):
    it = Aging()
    runs = [it.ended("failed") for _ in range(3)]
    size = sum(it.jobs.retention.size_of(it.jobs.all[run]) for run in runs)
    monkeypatch.setattr(retention, "MAX_BYTES", size - missing_bytes)
    it.go_to(1)
    assert it.kept(*runs) == runs[missing_bytes:]


def test_newer_successes_take_a_quarter_of_the_room_from_failures_and_no_more():
    it = Aging(keep=8)
    failures = [it.ended("failed") for _ in range(8)]
    successes = [it.ended() for _ in range(4)]
    assert it.kept(*failures, *successes) == failures[2:] + successes[2:]


@pytest.mark.parametrize("how", ["done", "failed", "cancelled"])
def test_a_nearly_full_storage_keeps_an_outcome_for_a_minute(how):
    it = Aging()
    run = it.ended(how)
    it.ledger.storage = {"crowded": True}
    it.go_to(MINUTE - 1)
    assert it.kept(run)
    it.go_to(MINUTE)
    assert not it.kept(run)


def test_a_nearly_full_storage_keeps_a_pack_until_its_newest_run_is_a_minute_old():
    it = Aging()
    old, new = it.packed_pair(10)
    it.ledger.storage = {"crowded": True}
    it.go_to(10 + MINUTE - 1)
    assert it.kept(old, new) == [old, new]
    it.go_to(10 + MINUTE)
    assert it.kept(old, new) == []


@pytest.mark.parametrize("how", ["done", "failed", "cancelled"])
def test_a_key_lasts_a_day_from_the_end_of_a_run_that_was_deleted(how, go_to):
    it = Aging()
    run = it.ended(how, id="key", retry=True)
    it.go_to(DAY - 2)
    it.jobs.erase(it.jobs.all[run])
    go_to(it, DAY - 1)
    assert it.known("key")
    go_to(it, DAY)
    assert it.known("key") == it.stored("Key") == []


def test_a_pack_of_runs_that_is_dropped_leaves_each_key_that_has_not_expired(go_to):
    it = Aging()
    old, new = it.packed_pair(10 * MINUTE, retry=True)
    it.go_to(DAY + MINUTE)
    it.ledger.storage = {"crowded": True}
    it.go_to(DAY + 2 * MINUTE)
    go_to(it, DAY + 10 * MINUTE - 1)
    assert (it.kept(old, new), it.known("old", "new")) == ([], ["new"])
    go_to(it, DAY + 10 * MINUTE)
    assert it.known("new") == it.stored("Pack") == []


def test_a_pack_of_keys_stays_until_its_last_key_expires(go_to):
    it = Aging(**PAIRS)
    it.jobs.retention.add_key(Key("old", "run", it.wall + DAY))
    it.jobs.retention.add_key(Key("new", "run", it.wall + DAY + MINUTE))
    it.go_to(1)
    for seconds, keys in ((-1, ["old", "new"]), (0, ["new"]), (MINUTE - 1, ["new"]), (MINUTE, [])):
        go_to(it, DAY + seconds)
        assert it.known("old", "new") == keys
        assert it.stored("Key", "Pack") == (["Pack/Key/1"] if keys else [])


@pytest.mark.parametrize("limits", [{}, PAIRS], ids=["rows", "pack"])
@pytest.mark.parametrize(("is_generated", "lifetime"), [(True, HOUR), (False, DAY)])
def test_each_receipt_lasts_its_own_time(is_generated, lifetime, limits, go_to):
    it = Aging(**limits)
    old, new = receipt_id(is_generated, "old"), receipt_id(is_generated, "new")
    it.jobs.receipts.add(old, "reply")
    it.go_to(MINUTE)
    it.jobs.receipts.add(new, "reply")
    it.go_to(2 * MINUTE)
    assert bool(it.stored("Pack")) == bool(limits)

    for seconds, ids in ((-1, [old, new]), (0, [new]), (MINUTE - 1, [new]), (MINUTE, [])):
        go_to(it, lifetime + seconds)
        assert [id for id in (old, new) if it.jobs.receipts.find(id)] == ids
    assert it.stored("Key", "Pack") == []


def test_each_generated_id_of_a_dropped_pack_lasts_two_minutes_from_its_send(go_to):
    it = Aging()
    old, new = it.packed_pair(10)
    it.ledger.storage = {"crowded": True}
    it.go_to(10 + MINUTE)
    assert it.kept(old, new) == []

    for seconds, ids in ((-1, ["old", "new"]), (0, ["new"]), (9, ["new"]), (10, [])):
        go_to(it, recent_ids.LIFETIME_SECONDS + seconds)
        assert it.known("old", "new") == ids
    assert it.stored("Key", "Pack") == []


@pytest.mark.parametrize("limits", [{}, PAIRS], ids=["rows", "pack"])
def test_each_result_lasts_its_own_time(limits, go_to):
    it = Aging(**limits)
    it.put_result("old", 10)
    it.put_result("new", 20)
    for seconds, keys in ((9, ["old", "new"]), (10, ["new"]), (19, ["new"]), (20, [])):
        go_to(it, seconds)
        assert it.results("old", "new") == keys
        assert bool(it.stored("Pack")) == bool(limits and keys)


def test_an_expired_result_leaves_its_pack_after_an_hour_and_takes_no_other_along(go_to):
    it = Aging(**PAIRS)
    it.put_result("expires", 10)
    it.put_result("stays", 0)
    it.go_to(1)
    for seconds, has_both in ((9, True), (10, False)):
        packed = it.records["Pack/Result/1"]
        go_to(it, results.EXPIRED_IN_PACK_SECONDS + seconds)
        assert (it.records["Pack/Result/1"] == packed) == has_both
    assert it.results("expires", "stays") == ["stays"]


def test_the_results_of_an_open_group_expire_with_the_last_of_them(go_to):
    it = Aging()
    it.put_result("first", 10, group="chord")
    it.put_result("last", 20, group="chord")
    go_to(it, 19)
    assert it.results("first", "last") == ["first", "last"]
    go_to(it, 20)
    assert it.results("first", "last") == []


def revoked(it):
    return it.jobs.tasks.revocations(0)["ids"]


def test_a_revocation_lasts_three_hours_from_its_last_repetition(go_to):
    it = Aging()
    it.answer(Revoke(tasks=("again", "once")))
    it.go_to(MINUTE)
    it.answer(Revoke(tasks=("again",)))
    for seconds, ids in ((-1, ["again", "once"]), (0, ["again"]), (MINUTE - 1, ["again"]), (MINUTE, [])):
        go_to(it, 3 * HOUR + seconds)
        assert revoked(it) == ids


def test_one_revocation_too_many_displaces_the_oldest(monkeypatch):
    monkeypatch.setattr(tasks, "MAX_REVOCATIONS", 2)
    it = Aging()
    it.answer(Revoke(tasks=("a", "b")))
    assert revoked(it) == ["b", "a"]
    it.answer(Revoke(tasks=("c",)))
    assert revoked(it) == ["c", "b"]
