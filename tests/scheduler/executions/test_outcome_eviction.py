import pytest

from dida.protocols.wire.runs import ListRuns
from dida.scheduler.executions import adoption, endings, placement
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.scheduling import LeastActive


def test_old_outcomes_that_workers_report_again_do_not_displace_newer_ones():
    workers = {"w1": ("h", 1)}
    earlier, executions = Executions(LeastActive(), "old"), Executions(LeastActive(), "new", keep=3)
    earlier.policy.on_worker("w1")
    ids = []
    for start in (100.0, *range(1, 10)):
        run = placement.start_run(earlier, "", ["Op"], {}, workers, 0.0)
        run.start = start
        adoption.adopt(executions, placement.next_request(earlier, run, "h:2", (), 0, 0.0), 0.0)
        endings.on_ended(executions, run.id, run.chain, {}, 0.0)
        ids.append(run.id)
    assert ids[0] in executions


def table(**limits):
    executions = Executions(LeastActive(), "test", **limits)
    executions.policy.on_worker("w1")
    return executions


def ended(executions, fails=False):
    run = placement.start_run(executions, "x" * 100_000, ["Op"], {}, {"w1": ("h", 1)}, 0.0)
    run.start = float(executions.started)
    if fails:
        endings.on_failed(executions, run.id, Failure("raised"), 0.0)
    else:
        endings.on_ended(executions, run.id, run.chain, {}, 0.0)
    return run.id


LIMITS = pytest.mark.parametrize("limits", [{"keep": 20}, {"max_bytes": 2_000_000}], ids=["count", "bytes"])


@LIMITS
def test_successes_are_dropped_before_failures(limits):
    executions = table(**limits)
    failures = [ended(executions, fails=True) for _ in range(10)]
    successes = [ended(executions) for _ in range(100)]
    assert [run.id for run in executions.newest_first()][::-1] == failures + successes[-10:]


@LIMITS
def test_old_failures_leave_room_for_new_successes(limits):
    executions = table(**limits)
    failures = [ended(executions, fails=True) for _ in range(30)]
    successes = [ended(executions) for _ in range(5)]
    assert [run.id for run in executions.newest_first()][::-1] == failures[-15:] + successes


def test_a_listing_continues_when_the_run_at_its_cursor_was_dropped():
    executions = table(keep=5)
    failure, *_ = ended(executions, fails=True), *(ended(executions) for _ in range(4))
    cursor = executions.listing(ListRuns(limit=3), None)["next"]
    ended(executions)
    assert cursor not in executions
    page = executions.listing(ListRuns(from_=cursor), executions.cursor(cursor))
    assert [run["run"] for run in page["runs"]] == [failure]
