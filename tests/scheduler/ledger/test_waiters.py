"""Which of the steps that wait for records are woken."""

import pytest

from dida.base.versions import Version
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.runs import Cancel
from tools.harness.ledgers import StoredLedger

V1, V2, V3 = (Version(number, 1) for number in (1, 2, 3))


class Waiting(StoredLedger):
    def waiter(self, awaited, **options):
        run = self.submit(**options)
        assert self.advance() == [run]
        self.wait(run, awaited)
        return run

    def wait(self, run, awaited):
        self.jobs.on_wait(self.jobs.all[run], awaited)

    def change(self, key, version):
        """Return the runs that start again."""
        self.jobs.waiters.on_version(key, version)
        return self.advance()


@pytest.fixture
def it():
    return Waiting()


@pytest.mark.parametrize(
    ("read", "current", "is_woken"),
    [(V2, V3, True), (V2, None, True), (None, V1, True), (V2, V2, False), (V2, V1, False), (None, None, False)],
)
def test_a_step_is_woken_by_a_later_version_of_any_of_its_records(it, read, current, is_woken):
    run = it.waiter({"key": read, "other": V1})
    assert it.change("key", current) == [run] * is_woken


@pytest.mark.parametrize("ending", ["done", "next step", "cancelled"])
def test_the_next_step_in_line_is_woken_when_the_one_before_has_ended(it, ending):
    operators = ("a", "b") if ending == "next step" else ("a",)
    first, second = (it.waiter({"key": V1}, operators=operators) for _ in range(2))
    if ending == "cancelled":
        it.answer(Cancel(first))
        assert it.change("key", V2) == [second]
    else:
        assert (it.change("key", V2), it.change("key", V3)) == ([first], [])
        it.finish(first)
        assert second in it.advance()


def test_a_step_that_waits_again_keeps_its_place_and_spares_the_others_a_try(it):
    first, _ = (it.waiter({"key": V1}) for _ in range(2))
    assert it.change("key", V2) == [first]
    it.wait(first, {"key": V2})
    assert (it.change("key", V2), it.change("key", V3)) == ([], [first])


def test_a_step_that_goes_on_to_wait_for_another_record_lets_the_next_one_try(it):
    first, second = (it.waiter({"key": V1}) for _ in range(2))
    assert it.change("key", V2) == [first]
    it.wait(first, {"other": V1})
    assert it.advance() == [second]


@pytest.mark.parametrize("position", [0, 1])
def test_steps_with_different_inputs_are_woken_together(it, position):
    runs = [it.submit("same" if position else input, operators=("a", "b")) for input in "xy"]
    it.advance()
    for run, output in zip(runs, "xy", strict=True):
        if position:
            it.finish(run, output)
            it.advance()
        it.wait(run, {"key": V1})
    assert it.change("key", V2) == runs


def test_a_waiting_step_gives_up_its_slot_and_gets_it_back_under_a_new_leader(it):
    it.answer(ChangeQueue("set", "default", concurrency=1))
    waiter, other = it.waiter({"key": V1}), it.submit()
    assert (it.advance(), it.change("key", V2)) == ([other], [])
    it.fail_over()
    it.finish(other)
    assert it.advance() == [waiter]


@pytest.mark.parametrize(("is_woken", "phase"), [(False, "failed"), (True, "done")])
def test_a_deadline_ends_only_a_step_that_still_waits(it, is_woken, phase):
    run = it.waiter({"key": V1}, run_deadline=10)
    if is_woken:
        it.change("key", V2)
        it.finish(run)
    it.advance(10)
    assert it.jobs.all[run].phase == phase


def test_a_record_can_be_awaited_again_and_by_others_after_a_line_has_emptied(it):
    other = it.waiter({"key": V1}, input="other")
    it.answer(Cancel(it.waiter({"key": V1})))
    again = it.waiter({"key": V1})
    assert it.change("key", V2) == [other, again]


def test_a_woken_step_keeps_its_key_under_a_new_leader(it):
    it.answer(ChangeQueue("set", "default", concurrency=1, per_key=1))
    waiter, other = it.waiter({"key": V1}, queue_key="k"), it.submit()
    it.submit(queue_key="k")
    assert (it.advance(), it.change("key", V2)) == ([other], [])
    it.fail_over()
    it.answer(ChangeQueue("set", "default", concurrency=5))
    assert it.advance() == [waiter]
