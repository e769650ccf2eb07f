"""A scheduler's start costs a rate a few seconds at most, and causes no burst."""

import pytest

from dida.protocols.wire.chains import Permit
from dida.protocols.wire.durable import ChangeQueue
from dida.scheduler.ledger.queueing.rates import INTERVAL_FACTOR
from dida.scheduler.ledger.store.rows import Key
from tests.scheduler.ledger.support import OPERATORS, Tenants
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import list_code

HOUR, DAY = 3600, 86_400
kinds = pytest.mark.parametrize("kind", ["rate", "per_key_rate", "operator"])


def limited(kind, interval):
    """Return a ledger in which the runs of `a` with one key in `q` have that kind of rate. It keeps no ended run."""
    it = Tenants(**({} if kind == "operator" else {kind: 1 / interval}))
    list_code(it.environment.catalog, "w1", OPERATORS, rates={"a": 1 / interval} if kind == "operator" else {})
    it.environment.keep = 0
    it.advance()
    it.fail_over()
    return it


def restart(it, downtime=0.0):
    """The steady clock of the new process has nothing to do with the old one."""
    it.advance()
    it.now, it.wall = it.now - 12_345, it.wall + downtime
    it.fail_over()


def run_one(it, key="x"):
    run = it.send(key)
    assert it.advance(4) == [run]
    it.finish(run)
    it.advance()
    assert run not in it.jobs.all


@kinds
def test_a_rate_that_was_never_used_is_open_after_a_few_seconds(kind):
    it = limited(kind, HOUR)
    it.room = 0
    run = it.send("x")
    restart(it)
    it.room = 10
    assert it.advance(4) == [run]


@kinds
def test_the_next_start_comes_one_interval_after_the_last_however_many_restarts_lie_between(kind):
    it = limited(kind, HOUR)
    run_one(it)
    second = it.send("x")
    for _ in range(3):
        restart(it, downtime=600)
        assert it.advance(600) == []
    assert (it.advance(HOUR * INTERVAL_FACTOR - HOUR - 1), it.advance(4)) == ([], [second])


@kinds
def test_a_daily_rate_goes_on_despite_a_daily_restart(kind):
    it, starts = limited(kind, DAY), []
    for _ in range(10):
        it.send("x")
    for hour in range(5 * 24):
        if hour % 24 == 12:
            restart(it)
        for run in it.advance(HOUR):
            starts.append(hour)
            it.finish(run)
    assert starts == [0, 25, 50, 75, 100]


@kinds
def test_a_fast_rate_waits_for_one_interval_since_its_last_start_is_unknown(kind):
    it = limited(kind, 1)
    run_one(it)
    second = it.send("x")
    restart(it)
    assert (it.advance(1), it.advance(0.1)) == ([], [second])


def test_one_key_does_not_wait_for_another():
    it = limited("per_key_rate", HOUR)
    run_one(it, "x")
    restart(it)
    _, other = it.send("x"), it.send("y")
    assert it.advance(4) == [other]


@kinds
def test_a_permit_for_a_retry_is_remembered(kind):
    it = limited(kind, 60)
    first, second = it.send("x"), it.send("x")
    assert it.advance(4) == [first]
    it.answer(Permit(first))
    restart(it)
    assert (it.advance(122), it.advance(1)) == ([], [second])


@kinds
def test_a_clock_that_was_set_back_costs_one_interval_at_most(kind):
    it = limited(kind, 60)
    run_one(it)
    second = it.send("x")
    restart(it, downtime=-DAY)
    assert (it.advance(60), it.advance(2)) == ([], [second])


@kinds
def test_a_clock_that_is_a_little_ahead_causes_no_early_start(kind):
    it = limited(kind, 10)
    run_one(it)
    second = it.send("x")
    it.advance(3)
    it.wall += 2
    restart(it)
    assert (it.advance(7), it.advance(1)) == ([], [second])


@kinds
def test_the_starts_of_a_release_that_stored_none_are_read_from_its_runs(kind):
    it = limited(kind, HOUR)
    it.environment.keep = 100
    it.fail_over()
    first, second = it.send("x"), it.send("x")
    assert it.advance(4) == [first]
    it.finish(first)
    it.advance(1800)
    it.records = {key: text for key, text in it.records.items() if not key.startswith("Key/")}
    restart(it)
    assert (it.advance(1800), it.advance(80)) == ([], [second])


def test_a_start_before_the_rate_was_set_does_not_count_after_a_restart():
    leader = LeadingScheduler()
    leader.submit("a")
    leader.ledger.answer(ChangeQueue("set", "default", rate=1 / HOUR))
    leader.tick(1)
    leader.restart()
    job = leader.submit("a")
    leader.tick(2)
    leader.tick(2)
    assert job.phase == "running"


def test_a_rate_that_is_lowered_counts_from_its_last_start():
    it = limited("rate", 1)
    run_one(it)
    it.answer(ChangeQueue("set", "q", rate=1 / HOUR))
    second = it.send("x")
    restart(it)
    assert (it.advance(HOUR), it.advance(80)) == ([], [second])


@kinds
def test_a_fast_rate_stores_nothing_and_a_slow_one_nothing_for_long(kind):
    fast, slow = limited(kind, 1), limited(kind, 60)
    run_one(fast)
    run_one(slow)
    assert (len(fast.ledger.table[Key]), len(slow.ledger.table[Key])) == (0, 1)
    slow.advance(130)
    assert not slow.ledger.table[Key]


def test_beyond_the_limit_the_keys_share_one_record_and_none_starts_too_early(monkeypatch):
    monkeypatch.setattr("dida.scheduler.ledger.life.stored_starts.MAX_STORED_STARTS", 3)
    it = limited("per_key_rate", HOUR)
    for key in "abcdefgh":
        run_one(it, key)
    assert len(it.ledger.table[Key]) == 4
    runs = [it.send(key) for key in "abcdefgh"]
    restart(it)
    assert (it.advance(HOUR), it.advance(80)) == ([], runs)


@pytest.mark.parametrize("kind", ["rate", "per_key_rate"])
def test_the_leader_that_has_created_a_queue_stores_its_starts(kind):
    it = limited("operator", 1)
    it.answer(ChangeQueue("set", "new", **{kind: 1 / HOUR}))
    first, second = (it.send("x", "pooled", queue="new") for _ in range(2))
    assert it.advance(4) == [first]
    it.finish(first)
    restart(it)
    assert (it.advance(HOUR), it.advance(80)) == ([], [second])
