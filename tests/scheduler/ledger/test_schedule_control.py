"""Pausing a schedule, and running it on demand."""

import pytest

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire import durable
from dida.protocols.wire.durable import ChangeSchedule, ListSchedules
from dida.scheduler.ledger.store.rows import Schedule
from tests.scheduler.ledger.support import Beat
from tools.harness.ledgers import StoredLedger

SET_AT = 1_000_000.0


class Scheduled(StoredLedger):
    def __init__(self, **settings):
        super().__init__(SET_AT)
        self.set(**settings)

    def set(self, every=600.0, **settings):
        self.answer(ChangeSchedule("set", "s", "in", ("a",), every=every, **settings))

    def do(self, action):
        self.answer(ChangeSchedule(action, "s"))
        self.advance()

    def run(self, id=""):
        return self.answer(durable.RunSchedule("s", id)).words[0]

    @property
    def next(self):
        time = self.ledger.table[Schedule]["s"].next
        return time and time - SET_AT


@pytest.mark.parametrize(("pause", "expected"), [(0, 600), (499, 600), (500, 1200), (501, 1200), (86_400, 87_000)])
def test_an_interval_keeps_its_times_across_a_pause_a_release_and_a_failover(pause, expected):
    it = Scheduled(catch_up="all")
    it.advance(100)
    it.do("pause")
    it.advance(pause)
    it.set(catch_up="all", priority=3)
    it.do("pause")
    it.fail_over()
    it.do("resume")
    it.do("resume")
    assert (it.next, it.jobs.open) == (expected, 0)


def test_an_interval_that_is_set_during_a_pause_counts_from_then():
    it = Scheduled()
    it.do("pause")
    it.advance(10)
    it.set(every=1000.0)
    it.advance(5)
    assert it.next is None
    it.do("resume")
    assert it.next == 1010


@pytest.mark.parametrize("times", [{}, {"every": None, "cron": "*/10 * * * *"}])
def test_a_pause_frees_a_schedule_that_the_clock_has_blocked(times):
    it = Scheduled(**times)
    it.wall -= 100_000
    assert it.ledger.schedules.blocked()
    it.do("pause")
    it.do("resume")
    assert not it.ledger.schedules.blocked()
    assert len(it.advance(600)) == 1


@pytest.mark.parametrize(("action", "following"), [("resume", 600), ("pause", None)])
def test_a_run_on_demand_has_the_settings_and_the_present_time_and_shifts_nothing(action, following):
    it = Scheduled(priority=3, tags={"a": "b"})
    it.do(action)
    it.advance(7.0006)
    job = it.jobs.all[it.run()]
    assert it.advance() == [job.id]
    assert (job.input, job.priority, job.option("tags"), it.next) == ("in", 3, {"a": "b"}, following)
    assert it.jobs.families.scheduled_at(job) == it.wall
    it.fail_over()
    it.finish(job.id)
    (shown,) = it.ledger.schedules.listing(ListSchedules())["schedules"]
    assert (shown["last_run"], shown["last_outcome"]) == (job.id, "done")


def test_under_skip_an_open_run_is_named_and_skips_the_next_time():
    it = Scheduled()
    ended = it.run()
    it.advance()
    it.finish(ended)
    run = it.run()
    it.advance()
    with pytest.raises(BadRequest, match=run):
        it.run()
    assert it.advance(600) == []
    assert it.ledger.schedules.listing(ListSchedules())["schedules"][0]["skipped"] == 1


@pytest.mark.parametrize(("overlap", "at_once"), [("queue", 1), ("allow", 3)])
def test_runs_of_one_instant_are_distinct_and_follow_the_overlap(overlap, at_once):
    it = Scheduled(overlap=overlap)
    it.wall += 600
    it.run()
    it.run()
    assert (len(it.advance()), it.jobs.open) == (at_once, 3)


def test_a_repeated_request_starts_nothing_even_after_its_run_and_schedule_are_gone():
    it = Scheduled()
    run = it.run("me:1")
    it.advance(1)
    it.fail_over()
    assert it.run("me:1") == run
    it.finish(run)
    it.advance(1)
    it.jobs.retention.drop(it.jobs.get(run))
    it.do("delete")
    assert (it.run("me:1"), it.jobs.open) == (run, 0)
    with pytest.raises(BadRequest, match="there is no schedule s"):
        it.run("me:2")


def test_a_requests_id_counts_for_its_schedule_alone():
    it = Scheduled()
    it.answer(ChangeSchedule("set", "t", "in", ("a",), every=600.0))
    assert len({it.submit(id="k"), it.run("k"), it.answer(durable.RunSchedule("t", "k")).words[0]}) == 3


def test_a_full_storage_refuses_it():
    it = Scheduled()
    it.jobs.crowded = True
    with pytest.raises(Unavailable):
        it.run()
    assert it.ledger.schedules.listing(ListSchedules())["schedules"][0]["last_run"] is None


def test_the_failed_sender_of_a_beat_entry_counts_as_any_other():
    beat = Beat()
    sender = beat.answer(durable.RunSchedule("a")).words[0]
    beat.advance()
    beat.fail(sender)
    assert beat.outcome == ("failed", sender)
    beat.finish(later := beat.next_sender())
    assert beat.outcome == ("done", later)


@pytest.mark.parametrize(("declared", "runs"), [(True, 0), (False, 1)])
def test_a_declared_schedule_catches_up_only_once_the_tables_are_applied(declared, runs):
    it = Scheduled(declared=declared, declared_by="host:/shop/dida.toml")
    it.ledger.environment.awaits_tables = lambda: True
    it.advance(700)
    assert it.jobs.open == runs
    it.ledger.environment.awaits_tables = lambda: False
    it.advance(1)
    assert it.jobs.open == 1
