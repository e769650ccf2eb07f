"""Which queued runs start, and when."""

from collections import Counter
from itertools import pairwise
from random import Random

import pytest

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.chains import Permit
from dida.protocols.wire.durable import UNMET, ChangeQueue, ChangeQueueIf, ChangeSchedule
from dida.protocols.wire.runs import Cancel
from tests.support.examples import examples
from tools.harness.ledgers import StoredLedger


def with_queue(**limits):
    it = StoredLedger()
    it.answer(ChangeQueue("set", "q", **limits))
    return it


@pytest.mark.parametrize("seed", range(examples(10)))
def test_runs_start_as_a_scan_of_the_queue_would_have_it(seed):
    """By priority, then arrival, skipping blocked keys: through cancellations, pauses, new limits and failovers."""
    rng, it = Random(seed), with_queue(concurrency=3, per_key=1)
    concurrency, per_key, paused, queued, running = 3, 1, False, {}, {}
    for _ in range(300):
        for action in rng.choices(("submit", "finish", "cancel", "set", "pause"), (20, 16, 4, 1, 1), k=3):
            if action == "submit":
                priority, key = rng.choice((0, 0, 0, 5, -5)), rng.choice(("a", "a", "a", "b", "c", ""))
                queued[it.submit(queue="q", queue_key=key, priority=priority)] = priority, key
            elif action == "finish" and running:
                it.finish(run := rng.choice(list(running)))
                del running[run]
            elif action == "cancel" and queued:
                it.answer(Cancel(run := rng.choice(list(queued))))
                del queued[run]
            elif action == "set":
                concurrency, per_key = rng.randint(1, 6), rng.randint(0, 2)
                it.answer(ChangeQueue("set", "q", concurrency=concurrency, per_key=per_key))
            elif action == "pause":
                paused = rng.random() < 0.3
                it.answer(ChangeQueue("pause" if paused else "resume", "q"))
        expected = []
        for run, (_, key) in sorted(queued.items(), key=lambda item: -item[1][0]):
            blocked = key and 0 < per_key <= Counter(running.values())[key]
            if not paused and not blocked and len(running) < concurrency:
                running[run] = queued.pop(run)[1]
                expected.append(run)
        assert it.advance() == expected
        if rng.random() < 0.03:
            it.fail_over()


@pytest.mark.parametrize("rate", [0.1, 5, 40])
def test_starts_are_spaced_by_the_rate_even_across_failovers(rate):
    """Neither idleness nor a takeover saves up a burst."""
    rng, it, starts = Random(1), with_queue(rate=rate), []
    it.advance(3600)
    for _ in range(50):
        it.submit(queue="q")
    for _ in range(400):
        starts += [it.now for _ in it.advance(rng.choice((0, 0.1, 0.3, 3)) / rate)]
        if rng.random() < 0.1:
            it.fail_over()
    assert len(starts) == 50
    assert min(later - earlier for earlier, later in pairwise(starts)) >= 0.999 / rate


@pytest.mark.parametrize("rate", [5, 500])
def test_the_rate_is_reached(rate):
    """A leader that sleeps as long as it is told, and takes 5 ms a batch, starts nearly all that the rate allows."""
    it = with_queue(rate=rate, concurrency=2000)
    for _ in range(3 * rate):
        it.submit(queue="q")
    started = it.advance()
    while it.now < 2:
        started += it.advance(max(0.005, it.idle))
    assert len(started) == pytest.approx(it.now * rate / 1.02, abs=1.5)  # starts are spaced with a margin of 2%


def test_the_default_queue_admits_what_the_workers_have_room_for():
    it = StoredLedger(room=0)
    runs = [it.submit() for _ in range(3)]
    assert it.advance() == []
    it.room = 2
    assert it.advance() == runs[:2]


def test_a_delay_survives_a_failover_and_holds_up_no_other_run():
    it = with_queue(per_key=1)
    delayed, cancelled, prompt = (it.submit(queue="q", queue_key="k", delay=delay) for delay in (60, 30, 0))
    assert it.advance() == [prompt]
    it.fail_over()
    it.finish(prompt)
    it.answer(Cancel(cancelled))
    assert it.advance(59) == []
    assert it.advance(1) == [delayed]


def test_a_refused_run_leaves_nothing_behind():
    it = StoredLedger(max_backlog=1)
    with pytest.raises(BadRequest, match="no queue q"):
        it.submit(id="key", queue="q")
    first = it.submit()
    with pytest.raises(Unavailable, match="backlog is full"):
        it.submit(id="key")
    assert it.advance() == [first]
    it.finish(first)
    assert [it.submit(id="key")] == it.advance()


def test_cancelled_runs_do_not_pile_up_behind_a_busy_key():
    it = with_queue(per_key=1)
    holder = it.submit(queue="q", queue_key="k")
    for _ in range(10):
        for _ in range(100):
            it.submit(queue="q", queue_key="k")
        it.advance()
        it.answer(ChangeQueue("purge", "q"))
    last = it.submit(queue="q", queue_key="k")
    assert it.advance() == []
    assert sum(map(len, it.jobs.backlogs["q"]._blocked.values())) < 200
    it.finish(holder)
    assert it.advance() == [last]


@pytest.mark.parametrize("rate", [10, 0])
def test_a_raised_rate_does_not_wait_for_the_reservation_of_an_older_worker(rate):
    it = with_queue(rate=1 / 60)
    first, second = it.submit(queue="q"), it.submit(queue="q")
    assert it.advance() == [first]
    assert float(it.answer(Permit(first)).words[0]) > 60
    it.answer(ChangeQueue("set", "q", rate=rate))
    assert it.advance(0.25) == [second]
    assert float(it.answer(Permit(first)).words[0]) < 0.25


def test_a_retry_that_keeps_asking_keeps_the_rate_and_goes_before_queued_runs():
    it = with_queue(rate=1 / 60)
    first, second = it.submit(queue="q"), it.submit(queue="q")
    assert it.advance() == [first]
    while (reply := it.answer(Permit(first, within=2))).object.get("again"):
        assert it.advance(1) == []
    assert 60 <= it.now + float(reply.words[0]) <= 62
    assert (it.advance(60), it.advance(3)) == ([], [second])


@pytest.mark.parametrize("user", ["queued run", "running run", "schedule"])
def test_a_queue_is_deleted_only_once_nothing_uses_it(user):
    it = with_queue()
    if user == "schedule":
        it.answer(ChangeSchedule("set", "s", operators=("a",), every=60, queue="q"))
    else:
        run = it.submit(queue="q", delay=60 if user == "queued run" else 0)
    it.advance()
    with pytest.raises(BadRequest):
        it.answer(ChangeQueue("delete", "q"))
    it.answer(ChangeSchedule("delete", "s")) if user == "schedule" else it.finish(run)
    it.answer(ChangeQueue("delete", "q"))
    with pytest.raises(BadRequest, match="no queue q"):
        it.submit(queue="q")


def test_a_change_of_its_queue_does_not_start_a_delayed_run():
    it = with_queue()
    run = it.submit(queue="q", delay=60)
    it.answer(ChangeQueue("set", "q", concurrency=5))
    assert (it.advance(59), it.advance(1)) == ([], [run])


def test_a_conditional_change_can_be_repeated_but_does_not_undo_a_later_one():
    it = with_queue()
    etag = it.answer(ChangeQueue("resume", "q")).object["etag"]
    pause = ChangeQueueIf("pause", "q", if_match=(etag,), id="once")
    assert [it.answer(pause).words for _ in range(2)] == [(), ()]
    it.answer(ChangeQueue("resume", "q"))
    it.answer(ChangeQueue("set", "q", concurrency=1))
    assert it.answer(pause).words == (UNMET,)
    assert [it.submit(queue="q")] == it.advance()


def test_a_chain_keeps_the_only_slot_between_its_steps():
    it = with_queue(concurrency=1)
    chain = it.submit(operators=("a", "b"), queue="q")
    it.advance()
    it.finish(chain)
    assert it.jobs.all[chain].phase == "running"


def test_a_nearly_full_storage_takes_no_runs_and_a_full_one_starts_none():
    it = StoredLedger()
    run = it.submit()
    it.ledger.storage = {"crowded": True, "brimming": True, "stored": 0}
    assert it.advance() == []
    with pytest.raises(Unavailable, match="nearly full"):
        it.submit()
    it.ledger.storage = {}
    assert it.advance() == [run]
