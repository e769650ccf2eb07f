"""What a plain run's record keeps of a failure."""

from msgspec.structs import replace

from dida.base.failure_kinds import FailureKind
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import Retry
from dida.protocols.wire.runs import Run
from dida.scheduler.executions import endings, epochs, kept_run
from dida.scheduler.executions.run_view import RunView
from dida.scheduler.ledger.ledger import check_plain_retry
from tools.harness.leaders import LeadingScheduler, failure_of


def started():
    leader = LeadingScheduler()
    run = leader.executions[leader.machine.plain.start(Run("in", ("a",))).words[0]]
    leader.settle()
    return leader, run, failure_of(leader.reply(leader.asked(Execute)[0]))


def restarted(run):
    return kept_run.restored(kept_run.decoded(kept_run.encoded(kept_run.kept(run))), 0.0)


def test_a_failure_is_the_same_after_a_restart_and_needs_no_fresh_retry():
    leader, run, failure = started()
    leader.report(replace(failure, settled=True, error=("KeyError", "x"), attempt=1, traceback="KeyError: x"))
    check_plain_retry(restarted(run), Retry(run.id))
    assert RunView.of(restarted(run)).failure == RunView.of(run).failure
    assert run.failure.traceback == "KeyError: x"


def test_a_run_that_has_timed_out_has_the_same_cause_after_a_restart():
    leader, run, _ = started()
    endings.expire(leader.executions, run.ends)
    assert restarted(run).failure.kind == FailureKind.TIMEOUT
    assert RunView.of(restarted(run)).cause == RunView.of(run).cause


def test_a_failure_that_may_have_changed_records_stays_so_after_a_restart():
    leader, run, failure = started()
    leader.report(replace(failure, settled=False))
    assert not restarted(run).untouched


def test_a_superseded_report_leaves_no_traceback():
    leader, run, failure = started()
    epochs.start_new_epoch(leader.executions, run)
    assert leader.report(replace(failure, traceback="KeyError: stale"))[0].words == ("superseded",)
    endings.expire(leader.executions, run.ends)
    assert RunView.of(run).failure.traceback == ""
