"""A hold also stops a run that has booked its rate limits."""

from dida.scheduler.ledger.store.rows import Postponed
from tests.scheduler.ledger.support import Tenants

STEP = 0.125


def test_a_run_that_has_booked_its_rates_waits_for_the_end_of_a_hold():
    it = Tenants(rate=0.4)
    holder = it.send("")
    assert it.advance() == [holder]
    for _ in range(100):  # these use up the task's rate and the queue's, at different moments
        it.send("", "rated", queue="default", priority=1)
        it.send("")
    for _ in range(5):
        it.send("", "rated", priority=2)
    bookings = it.jobs.backlogs["q"]._bookings.open
    for _ in range(400):
        it.advance(STEP)
        if bookings:
            break
    (booked,) = (job.id for job in bookings)

    row = Postponed(holder, it.wall + 10, "429", since=it.wall, kind="holding", holding_since=it.wall)
    it.jobs.on_postponed(it.jobs.all[holder], row, 1, 0)
    assert not any(booked in it.advance(STEP) for _ in range(79))
    assert any(booked in it.advance(STEP) for _ in range(800))
