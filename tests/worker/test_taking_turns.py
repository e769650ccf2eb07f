"""The order in which a worker's transactions continue after a conflict."""

import pytest
from twisted.internet.task import Clock

from dida.base.conflicts import OUTDATED
from dida.protocols.wire.messages import Commit
from dida.worker.server.contention import KEY_HOLD_MARGIN_SECONDS, Contention


def commit(keys):
    return Commit(dict.fromkeys(keys), dict.fromkeys(keys, "1"))


class Worker:
    """Its steps are named by the start of their runs."""

    def __init__(self):
        self.clock = Clock()
        self.contention = Contention(self.clock)
        self.steps = {}
        self.woken = []

    def read(self, start, timeout=60):
        step = self.steps.setdefault(start, self.contention.contender(start, timeout))
        step.on_read()
        return step

    def conflict(self, start, keys, timeout=60):
        step = self.read(start, timeout)
        step.on_commit(commit(keys), list(keys))
        step.pause(0.004, 5).addCallback(lambda _: self.woken.append(start))
        self.clock.advance(0)

    def succeed(self, start):
        self.steps[start].on_commit(commit("a"), [])
        self.clock.advance(0)


@pytest.fixture
def worker():
    return Worker()


def test_the_oldest_goes_next_and_nothing_is_left_behind(worker):
    for start in (3, 4, 1, 2):
        worker.conflict(start, "ab")
    for start in (3, 1, 2, 4):
        assert worker.woken == [start]
        worker.succeed(worker.woken.pop())
    assert not worker.contention.queues.contended("ab")
    assert not worker.clock.getDelayedCalls()


def test_a_step_that_needs_two_keys_is_not_overtaken_on_the_free_one(worker):
    for start, keys in enumerate(["a", "ab", "b", "c"]):
        worker.conflict(start, keys)
    worker.succeed(0)
    assert worker.woken == [0, 3, 1]


def test_steps_that_come_to_need_each_others_keys_do_not_deadlock(worker):
    for start, keys in [(1, "a"), (2, "b"), (1, "ab"), (2, "ab")]:
        worker.conflict(start, keys)
    assert worker.woken == [1, 2, 1]


def test_only_a_newcomer_that_writes_a_contended_key_gives_way(worker):
    worker.conflict(1, "a")
    assert worker.read(1).overtaken_keys(commit("a")) == []
    assert worker.read(2).overtaken_keys(commit("ab")) == ["a"]
    assert worker.read(3).overtaken_keys(Commit({"a": None}, {"b": "1"})) == []


def test_a_slow_step_gets_a_longer_turn_but_loses_it_when_stuck(worker):
    worker.read(1)
    worker.clock.advance(1)
    worker.conflict(1, "a")
    worker.conflict(2, "a")
    worker.clock.advance(2)
    assert worker.woken == [1]
    worker.clock.advance(KEY_HOLD_MARGIN_SECONDS)
    assert worker.woken == [1, 2]


def test_a_step_gives_way_however_short_its_timeout_is(worker):
    worker.conflict(1, "a")
    worker.conflict(2, "a", timeout=0.5)
    worker.clock.advance(0.75)
    assert worker.woken == [1]
    assert worker.read(2).overtaken_keys(commit("a")) == ["a"]


def durable(worker, start, held=(), reserved=()):
    step = worker.steps[start] = worker.contention.contender(start, 60)
    step.use_lines(held, reserved)
    return step


@pytest.mark.parametrize("is_atomic", [True, False])
def test_only_an_atomic_step_goes_to_the_ledger(worker, is_atomic):
    step = durable(worker, 1)
    step.on_commit(commit("ab"), ["a"], is_atomic)
    assert step.awaited == ({"a": OUTDATED} if is_atomic else {})


def test_a_step_keeps_asking_for_the_keys_of_its_turn_that_it_still_uses(worker):
    step = durable(worker, 1, held="az")
    step.on_commit(commit("abc"), ["b"], is_atomic=True)
    assert sorted(step.awaited) == ["a", "b"]


def test_a_newcomer_gives_way_to_a_line_in_the_ledger(worker):
    assert durable(worker, 1, reserved="az").overtaken_keys(commit("ab")) == ["a"]
    assert durable(worker, 2, held="a", reserved="az").overtaken_keys(commit("ab")) == []


def test_a_step_whose_turn_has_come_in_the_ledger_takes_one_on_its_worker_too(worker):
    worker.conflict(1, "a")
    first_in_line = durable(worker, 2, held="a").on_read()
    assert not first_in_line.called
    worker.succeed(1)
    assert first_in_line.called
    worker.clock.advance(30)
    assert worker.read(3).overtaken_keys(commit("a")) == ["a"]
    worker.succeed(2)
    assert not worker.clock.getDelayedCalls()
