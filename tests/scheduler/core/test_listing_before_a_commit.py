"""A run whose end is not committed yet is listed once, as running."""

from dida.protocols.wire.durable import Retry
from dida.protocols.wire.runs import Cancel, ListRuns
from dida.scheduler.core.effects import AskLedger
from dida.scheduler.core.ended import Ended
from tests.support.job_indexes import NEWEST
from tools.harness.leaders import LeadingScheduler


def cancelled_in_memory():
    it = LeadingScheduler()
    job = it.submit("a", delay=60.0)
    it.delay(AskLedger)
    it.start(it.machine.requests.change(Cancel(job.id)))
    assert job.phase == "cancelled"
    return it, job


def test_a_listing_of_the_running_runs_has_it():
    it, job = cancelled_in_memory()
    assert [run["run"] for run in it.executions.listing(ListRuns(phase="running"), None)["runs"]] == [job.id]
    assert not it.executions.listing(ListRuns(phase="cancelled"), None)["runs"]


def test_it_is_listed_once_if_it_has_been_retried_meanwhile():
    it, job = cancelled_in_memory()
    it.start(it.machine.requests.change(Retry(job.id)))
    assert job.phase == "queued"
    assert [view.id for _, view in Ended(it.machine).open_runs(ListRuns(), NEWEST)] == [job.id]
