"""How the machine keeps a plain run going: its deadline, its saves, and its only worker."""

import pytest

from dida.errors import TIMED_OUT, UNAVAILABLE, DidaError, TimedOut, Unavailable, Unreachable
from dida.protocols.wire.chains import Completed, Execute
from dida.protocols.wire.messages import FIRST, Error
from dida.protocols.wire.runs import Run
from dida.scheduler.core.effects import FenceRun, RunEnded, SaveRun
from dida.scheduler.executions import kept_run, placement, recovery, reported
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import list_code


@pytest.fixture
def leader():
    return LeadingScheduler(on_disk=True)


def running(leader, *operators, **options):
    """Return a run, and the request of its first step, which a worker has accepted."""
    run = leader.executions[leader.machine.submit(Run("in", operators, **options)).words[0]]
    return run, leader.reply(leader.asked(Execute)[-1])


def test_the_outcome_of_a_lower_epoch_does_not_count(leader):
    run, first = running(leader, "a")
    recovery.on_lost(leader.executions, run, leader.workers.reachable, leader.now())
    assert leader.end(first)[0].words == ("superseded",)
    assert run.state == "going on"


def test_an_outcome_is_announced_only_once_it_is_saved(leader):
    _, request = running(leader, "a")
    leader.end(request)
    assert not leader.performed(RunEnded)
    leader.tasks.resume(leader.performed(SaveRun)[-1])
    assert leader.performed(RunEnded)


@pytest.mark.parametrize("moment", ["tick", "stop"])
def test_a_finished_step_is_saved(leader, moment):
    run, request = running(leader, "a", "b")
    leader.effects.clear()
    leader.report(Completed(run=run.id, position=0, operator="a", worker=request.assignment.worker, ms=1.0))
    getattr(leader.machine, moment)()
    assert [each.run for each in leader.performed(SaveRun)] == [run]


@pytest.mark.parametrize("deadline", [None, 60.0])
def test_the_time_without_a_scheduler_counts_towards_no_deadline(leader, deadline):
    run, _ = running(leader, "a", run_deadline=deadline)
    saved = kept_run.kept(run, leader.now())
    leader.clock.advance(1000)
    leader.restart()
    leader.clock.advance(1000)
    leader.executions.restore(saved, leader.now())
    leader.tick(1)
    assert (leader.executions[run.id].state, len(leader.asked(Execute))) == ("going on", 1)


@pytest.mark.parametrize(("deadline", "state"), [(None, "going on"), (120.0, "failed")])
def test_a_queued_step_extends_only_the_default_deadline(leader, deadline, state):
    run, request = running(leader, "a", run_deadline=deadline)
    for _ in range(2):
        leader.tick(100)
        may_start = reported.on_holding(leader.executions, request.assignment.worker, run.id, 120.0, True, leader.now())
    assert (run.state, may_start) == (state, state == "going on")


def test_a_step_stays_with_the_only_worker_that_has_its_operator_while_that_is_silent(leader):
    list_code(leader.executions.catalog, "w2", ["b"])
    run, request = running(leader, "a")
    del leader.workers.reachable["w1"]
    leader.workers.lost_at["w1"] = leader.now()
    leader.workers.silent.add("w1")
    for _ in range(10):
        leader.tick(5)
    assert (run.state, run.epoch, len(leader.asked(Execute))) == ("going on", request.epoch, 1)


def test_a_step_that_is_only_ever_queued_does_not_outlast_any_number_of_workers(leader):
    run = placement.start_run(leader.executions, "in", ["a"], {}, leader.workers.reachable, 0.0)
    for _ in range(recovery.MAX_LOSSES):
        assert run.state == "going on"
        reported.on_holding(leader.executions, run.current.worker, run.id, 100.0, True, 0.0)
        recovery.on_lost(leader.executions, run, leader.workers.reachable, 0.0)
    assert run.state == "failed"


def test_the_step_of_a_dead_worker_goes_to_another_one(leader):
    _, request = running(leader, "a")
    del leader.workers.reachable[request.assignment.worker]
    leader.workers.lost_at[request.assignment.worker] = leader.now()
    leader.tick(1.1)
    _, again = leader.asked(Execute)
    assert (again.worker != request.assignment.worker, again.request.epoch > request.epoch) == (True, True)


def test_the_outcome_of_a_resubmitted_run_is_taken_only_after_a_fence(leader):
    """An earlier scheduler may have given the run a higher epoch."""
    run, request = running(leader, "a", id="key", retry=True)
    leader.delay(FenceRun)
    leader.end(request)
    assert run.state == "going on"
    leader.release()
    assert run.state == "done"


def test_no_run_starts_while_none_can_be_saved(leader):
    with pytest.raises(Unavailable, match="no room"):
        leader.machine.submit(Run("in", ("a",)), obstacle="no room")
    assert not leader.asked(Execute)


@pytest.mark.parametrize("refusal", [Unreachable("w1 is gone"), Error(UNAVAILABLE, ("it is leaving",))])
@pytest.mark.parametrize("has_timed_out", [False, True])
def test_a_refused_step_gets_a_new_epoch_if_an_earlier_offer_may_have_arrived(leader, refusal, has_timed_out):
    run = leader.executions[leader.machine.submit(Run("in", ("a",))).words[0]]
    if has_timed_out:
        workers = dict(leader.workers.reachable)
        leader.workers.silent.update(workers)
        leader.workers.reachable.clear()
        leader.tasks.resume(leader.asked(Execute)[-1], DidaError(TIMED_OUT))
        leader.workers.reachable.update(workers)
    leader.tasks.resume(leader.asked(Execute)[-1], refusal)
    assert (run.epoch > FIRST) is has_timed_out


def offered(leader):
    """Return a run, and the offer of its step, which its worker has not answered."""
    run = leader.executions[leader.machine.submit(Run("in", ("a",))).words[0]]
    return run, leader.asked(Execute)[-1]


@pytest.mark.parametrize(
    ("reply", "may_have_begun"),
    [(Error("unavailable", ("leaving",)), False), (Unreachable("refused"), False), (Unavailable("broken"), True)],
)
def test_a_step_that_is_not_accepted_goes_to_another_worker(leader, reply, may_have_begun):
    """It gets a new epoch if the first one may have begun it."""
    _, first = offered(leader)
    leader.tasks.resume(first, reply)
    leader.tick()
    _, again = leader.asked(Execute)
    assert (again.worker != first.worker, again.request.epoch > first.request.epoch) == (True, may_have_begun)


def test_a_step_that_is_refused_for_good_fails_its_run(leader):
    run, offer = offered(leader)
    leader.tasks.resume(offer, Error("bad-request", ("no",)))
    assert run.state == "failed"


def test_a_step_that_may_have_begun_gets_a_new_epoch_although_no_worker_is_left(leader):
    run, offer = offered(leader)
    leader.workers.reachable = {}
    leader.tasks.resume(offer, Unavailable("broken"))
    assert run.epoch > offer.request.epoch


def test_a_new_execution_is_sent_once_the_offer_of_the_old_one_is_answered(leader):
    run, first = offered(leader)
    recovery.on_lost(leader.executions, run, leader.workers.reachable, leader.now())
    leader.tick()
    assert len(leader.asked(Execute)) == 1
    leader.reply(first)
    leader.tick()
    assert [each.request.epoch for each in leader.asked(Execute)] == [first.request.epoch, run.epoch]


def test_an_offer_without_a_reply_is_repeated_only_to_a_silent_worker_that_alone_has_the_operator(leader):
    list_code(leader.executions.catalog, "w2", ["b"])
    run, offer = offered(leader)
    del leader.workers.reachable["w1"]
    leader.workers.silent.add("w1")
    leader.tasks.resume(offer, TimedOut("no reply"))
    again = leader.asked(Execute)[-1]
    assert (again.request.repeated, run.epoch) == (True, offer.request.epoch)
    leader.tasks.resume(again, Unavailable("broken"))
    assert run.epoch > offer.request.epoch


def test_a_step_is_sent_again_if_the_worker_before_it_is_lost_while_handing_it_on(leader):
    run, request = running(leader, "a", "b")
    first = request.assignment.worker
    leader.report(Completed(run=run.id, position=0, operator="a", worker=first, ms=1.0))
    assert run.current.worker != first
    del leader.workers.reachable[first]
    leader.workers.lost_at[first] = leader.now()
    leader.tick(1.1)
    assert [each.request.assignment.operator for each in leader.asked(Execute)] == ["a", "b"]
