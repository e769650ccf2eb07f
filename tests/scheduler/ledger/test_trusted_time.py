"""What trusted time believes, and what it says about a clock that it doubts."""

import pytest

from dida.scheduler.ledger.store.trusted_time import HOLD_SECONDS, MAX_LEADS, TrustedTime
from tools.harness.ledgers import StoredLedger

HOUR, DAY = 3600, 86_400


class Machine:
    def __init__(self):
        self.now, self.wall = 0.0, 1e9
        self.clock = TrustedTime(lambda: self.now, lambda: self.wall)

    def run(self, seconds):
        self.clock.earliest()
        self.now += seconds
        self.wall += seconds

    def restart(self, after):
        stored = self.clock.stored()
        self.now, self.wall = 5.0, self.wall + after
        self.clock = TrustedTime(lambda: self.now, lambda: self.wall)
        self.clock.resume(stored)


@pytest.mark.parametrize(("jump", "words"), [(60 * DAY, ""), (-2 * HOUR, "gone back by 2 h")])
def test_a_jump_is_doubted_until_it_has_held_for_a_day_of_running(jump, words):
    it = Machine()
    it.wall += jump
    for _ in range(3):
        it.restart(after=1)
        assert [words in note for note in it.clock.notes()] == [True] * bool(words)
        assert it.clock.latest() - it.clock.earliest() == pytest.approx(abs(jump), abs=5)
        it.run(HOLD_SECONDS / 3 + 1)
    assert (it.clock.notes(), it.clock.earliest(), it.clock.latest()) == ([], it.wall, it.wall)


@pytest.mark.parametrize("stop", [16 * HOUR, 60 * DAY])
def test_a_stop_is_doubted_without_a_note(stop):
    it = Machine()
    it.restart(after=stop)
    assert (it.clock.earliest(), it.clock.notes()) == (it.wall - stop, [])


def test_a_smaller_jump_does_not_inherit_the_time_for_which_a_larger_one_has_held():
    it = Machine()
    it.wall += 60 * DAY
    it.run(HOLD_SECONDS - HOUR)
    it.wall -= 30 * DAY
    it.run(2 * HOUR)
    assert it.clock.earliest() == 1e9 + it.now
    it.run(HOLD_SECONDS)
    assert it.clock.earliest() == it.wall


def test_small_steps_do_not_add_up_unnoticed():
    it = Machine()
    for _ in range(1000):
        it.wall += 50
        it.clock.earliest()
    assert it.clock.earliest() == 1e9
    assert len(it.clock.stored().leads) == MAX_LEADS


def test_a_standby_believes_the_leader_however_long_its_own_clock_is_wrong():
    leader, standby = Machine(), Machine()
    standby.wall += 60 * DAY
    for _ in range(3):
        leader.run(DAY)
        standby.run(DAY)
        standby.clock.follow(leader.clock.stored())
        assert standby.clock.earliest() == leader.wall


def test_a_run_on_a_clock_that_is_behind_keeps_its_duration():
    it = StoredLedger()
    it.wall -= 10 * DAY
    run = it.submit()
    it.advance()
    it.advance(5)
    it.finish(run)
    job = it.jobs.all[run]
    assert (job.start, job.began, job.ended) == (1_000_000, 1_000_000, 1_000_005)


def test_a_run_that_was_looked_up_ends_on_a_clock_that_is_behind():
    it = StoredLedger()
    it.wall -= 120
    run = it.submit()
    it.advance()
    assert it.ledger.job("r1").id == run
    it.finish(run)
    assert it.ledger.job("r1").phase == "done"


def test_a_full_storage_is_freed_while_the_clock_is_doubted():
    it = StoredLedger()
    it.wall += 60 * DAY
    run = it.submit(id="key", retry=True)
    it.advance()
    it.finish(run)
    it.advance(120)
    it.jobs.crowded, it.jobs.storage_limit = True, 100
    it.jobs.tick()
    assert run not in it.jobs.all
    assert it.submit(id="key", retry=True) == run


def test_believing_a_stop_does_not_hide_that_the_clock_was_just_behind():
    """Blobs that were written meanwhile have times that are too early."""
    it = Machine()
    it.restart(after=3 * DAY)
    it.run(20 * HOUR)
    it.wall -= 7 * DAY
    it.run(HOUR)
    it.wall += 7 * DAY
    it.run(10 * HOUR)
    assert it.clock.earliest() == it.wall
    assert it.clock.was_behind_within(DAY)
