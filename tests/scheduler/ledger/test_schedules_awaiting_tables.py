"""Declared schedules that are due before `dida.toml` has been applied."""

from dida.protocols.wire.durable import ChangeSchedule
from dida.scheduler.ledger.declared import schedules
from tools.harness.ledgers import StoredLedger


def test_each_schedule_that_is_left_gets_one_run_and_goes_on():
    it = StoredLedger()
    names = [f"s{number:03}" for number in range(schedules.MAX_REVIEWS_PER_TICK + 3)]
    for name in names:
        it.answer(ChangeSchedule("set", name, operators=("a",), every=600.0, overlap="allow", declared=True))

    def started_after(seconds):
        runs = [run for step in (seconds, 1, 1, 1) for run in it.advance(step)]
        return sorted(it.jobs.all[run].schedule for run in runs)

    it.environment.awaits_tables = lambda: True
    assert started_after(700) == []
    it.answer(ChangeSchedule("delete", names.pop()))
    it.environment.awaits_tables = lambda: False
    assert started_after(1) == names
    assert started_after(600) == names
