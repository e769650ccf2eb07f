"""What the leader and its workers tell each other about the lines of contended records."""

import pytest
from msgspec.structs import replace

from dida.base.conflicts import OUTDATED
from dida.protocols.wire.chains import Execute, Holding, Postponement
from dida.protocols.wire.durable import ChangeQueue
from dida.scheduler.ledger.steps.record_lines import CLAIM_MARGIN_SECONDS
from tests.scheduler.core.support import executions, run_ahead, wait
from tools.harness.leaders import LeadingScheduler, failure_of
from tools.harness.specs import list_code


class Contended(LeadingScheduler):
    def request_of(self, job):
        (query,) = (each for each in self.asked(Execute) if each.request.meta.run == job.execution_id)
        return query

    def conflict(self, job, attempt=1, failures=0):
        failed = failure_of(self.reply(self.request_of(job)))
        wait = Postponement(0.0, "", failures)
        self.report(replace(failed, awaited={"key": OUTDATED}, postponement=wait, attempt=attempt))
        return job


@pytest.fixture
def leader():
    return Contended()


def test_a_step_learns_which_keys_it_holds_and_on_which_it_must_give_way(leader):
    holder = leader.request_of(leader.conflict(leader.submit("a"))).request.durable_step
    newcomer = leader.request_of(leader.submit("b")).request.durable_step
    assert holder.held_keys == ("key",)
    assert (newcomer.held_keys, newcomer.reserved_keys) == ((), ("key",))


@pytest.mark.parametrize(("attempt", "failures"), [(1, 0), (2, 0), (3, 2)])
def test_a_conflict_neither_uses_nor_restores_a_retry(leader, attempt, failures):
    request = leader.request_of(leader.conflict(leader.submit("a"), attempt, failures)).request
    assert (request.assignment.attempt, request.failures) == (attempt, failures)


def test_a_waiting_run_names_its_record_and_keeps_its_default_deadline(leader):
    first = leader.conflict(leader.submit("a"))
    second = leader.conflict(leader.submit("b"))
    assert leader.machine.term.views.of(second).durable.waiting_for == "its turn on 'key'"
    holder = leader.reply(leader.request_of(first))
    leader.tick(2)
    leader.end(holder)
    assert leader.request_of(second).request.left == pytest.approx(holder.left, abs=0.5)


def test_a_flow_that_runs_ahead_does_not_overtake_the_line(leader):
    leader.conflict(leader.submit("a"))
    run_ahead(leader, leader.submit("main"))
    assert leader.storage.values == {}


def test_a_step_without_a_worker_passes_its_claim_on(leader):
    leader.ledger.answer(ChangeQueue("set", "other"))
    first, stranded, last = leader.submit("a"), leader.submit("b", queue="other"), leader.submit("a")
    for job in (first, stranded, last):
        leader.conflict(job)
    for worker in leader.workers.reachable:
        list_code(leader.executions.catalog, worker, ["a"])
    leader.end(leader.reply(leader.request_of(first)))
    leader.tick()
    assert leader.request_of(last).request.durable_step.held_keys == ("key",)


def test_a_claim_expires_at_the_leader_and_its_worker_is_told_when(leader):
    first = leader.conflict(leader.submit("a"))
    second = leader.conflict(leader.submit("b"))
    assert leader.machine.term.views.of(second).durable.turn_holder == first.id
    seconds = leader.reply(leader.request_of(first)).durable_step.claim_seconds
    leader.tick(seconds / 2)
    assert second.phase == "waiting"
    leader.tick(seconds / 2)
    assert second.phase == "running"


def test_a_step_gets_a_whole_claim_after_it_has_waited_for_a_thread(leader):
    first = leader.conflict(leader.submit("a"))
    second = leader.conflict(leader.submit("a"))
    request = leader.reply(leader.request_of(first))
    seconds = request.durable_step.claim_seconds
    for is_queued, pause in ((True, 2 * seconds), (False, seconds / 2)):
        leader.report(Holding(request.assignment.worker, ((first.execution_id, 60.0, is_queued),)))
        leader.tick()
        leader.tick(pause)
        assert second.phase == "waiting"
    leader.tick(seconds)
    assert second.phase == "running"


def test_the_time_with_a_lost_worker_does_not_lengthen_a_claim(leader):
    job = leader.submit("a")
    request = leader.reply(leader.request_of(job))
    wait(leader, 100)
    leader.workers.lost_at[request.assignment.worker] = leader.now()
    wait(leader, 1)
    request = leader.reply(executions(leader)[-1])
    leader.tick(3)
    leader.report(replace(failure_of(request), awaited={"key": OUTDATED}, epoch=request.epoch))
    assert executions(leader)[-1].request.durable_step.claim_seconds == pytest.approx(
        CLAIM_MARGIN_SECONDS + 2 * 3, abs=0.5
    )
