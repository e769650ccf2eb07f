"""A step that waits for DIDA loses neither its place nor its time."""

from tests.scheduler.core.support import inherited, phase, wait
from tests.scheduler.ledger.support import Contended
from tools.harness.leaders import LeadingScheduler


def test_the_oldest_step_gets_the_next_turn_although_it_was_the_last_to_join_the_line():
    ledger = Contended()
    oldest, holder, youngest = (ledger.started() for _ in range(3))
    assert [ledger.conflict(run) for run in (holder, youngest, oldest)] == [[holder], [], []]
    assert (ledger.succeed(holder), ledger.succeed(oldest)) == ([oldest], [youngest])


def test_the_wait_for_the_reports_of_workers_does_not_count_against_the_default_deadline():
    leader = LeadingScheduler()
    id, _ = inherited(leader)
    leader.workers.all_reported = False
    wait(leader, 100)
    leader.workers.all_reported = True
    wait(leader, 100)
    assert phase(leader, id) == "running"
