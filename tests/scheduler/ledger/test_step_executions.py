"""The steps of durable runs while no worker can take them."""

import pytest

from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.live import Emit
from dida.protocols.wire.messages import Epoch
from dida.scheduler.executions import endings
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.leading.views import Views
from dida.scheduler.ledger.store.effects import Launch
from tools.harness.ledgers import StoredLedger
from tools.harness.specs import list_code, offer

WORKERS = {"w1": ("127.0.0.1", 1)}


def test_a_run_whose_operator_is_missing_says_so_and_shields_the_backlog():
    """It keeps its slot, or all runs behind it would fail with it after the same 120 s."""
    stored, executions = StoredLedger(), Executions(LeastActive(), "test")
    list_code(executions.catalog, "w1", ["other"], threads=1)
    step_executions, views = StepExecutions(stored.ledger, executions), Views(stored.ledger, executions)
    stored.answer(ChangeQueue("set", "q", concurrency=1))
    ids = [stored.submit(operators=("gone",), queue="q") for _ in range(2)]
    stored.advance()
    step_executions.launch(next(each for each in stored.effects if isinstance(each, Launch)), WORKERS)
    assert not stored.advance(119)
    assert not list(step_executions.resume(WORKERS))
    assert [views.get(id).durable.waiting_for for id in ids] == ["a worker that has gone", "a free slot in queue q"]
    stored.advance(1)
    (failed,) = step_executions.resume(WORKERS)
    assert failed.reason.startswith("no worker has the operator gone: the workers have other")


def test_a_flow_that_is_listed_while_its_launch_is_committed_is_not_sent_as_a_step():
    stored, executions = StoredLedger(), Executions(LeastActive(), "test")
    stored.environment.catalog = executions.catalog
    step_executions = StepExecutions(stored.ledger, executions)
    id = stored.submit(operators=("order",))
    stored.advance()
    list_code(executions.catalog, "w1", ["order"], flows=["order"], threads=1)
    assert step_executions.launch(next(each for each in stored.effects if isinstance(each, Launch)), WORKERS).unassigned
    assert not list(step_executions.resume(WORKERS))
    assert id in stored.jobs.flows.histories


def test_a_flow_needs_the_ledger_until_a_worker_lists_it_as_something_else():
    """A restarted worker has no list at first, and a plain run of a flow would fail."""
    catalog = Executions(LeastActive(), "test").catalog
    list_code(catalog, "w1", ["order"], flows=["order"])
    catalog.offers.on_no_reply("w1")
    assert catalog.declared.needs_ledger(["order"], "")
    list_code(catalog, "w1", [])
    assert catalog.declared.needs_ledger(["order"], "")
    list_code(catalog, "w1", ["order"])
    assert not catalog.declared.needs_ledger(["order"], "")


def test_a_step_does_not_fail_while_a_worker_is_importing_its_application():
    stored, executions = StoredLedger(), Executions(LeastActive(), "test")
    list_code(executions.catalog, "w1", [], threads=1)
    offer(executions.catalog, "w1", loading=True)
    step_executions = StepExecutions(stored.ledger, executions)
    stored.submit()
    stored.advance()
    step_executions.launch(next(each for each in stored.effects if isinstance(each, Launch)), WORKERS)
    stored.advance(200)
    assert not list(step_executions.resume(WORKERS))


@pytest.mark.parametrize("cancelled", [False, True])
def test_a_step_runs_again_if_the_attempt_that_has_won_is_superseded_in_the_stream(cancelled):
    stored, executions = StoredLedger(), Executions(LeastActive(), "test")
    executions.policy.on_worker("w1")
    list_code(executions.catalog, "w1", ["a"], threads=1)
    step_executions, job = StepExecutions(stored.ledger, executions), stored.jobs.all[stored.submit()]
    stored.advance()
    run = step_executions.launch(next(each for each in stored.effects if isinstance(each, Launch)), WORKERS)
    epoch, attempt = run.epoch, run.chain[0].attempt
    assert stored.jobs.attempts.emit(Emit(run=run.id, epoch=epoch, attempt=attempt, values=["1"]), True)
    run.ended_in = epoch
    assert endings.on_ended(executions, run.id, list(run.chain), {}, 0.0, epoch=epoch)
    assert step_executions.has_succeeded(run)
    assert stored.jobs.attempts.emit(Emit(run=run.id, epoch=epoch, attempt=attempt + 1, values=["2"]), True)
    assert not step_executions.has_succeeded(run)
    job.cancelling = cancelled
    step_executions.on_fenced(run, Epoch(1000), [])
    assert (stored.advance(), len(job.steps)) == (([], 1) if cancelled else ([job.id], 0))


@pytest.mark.parametrize("code", ["", "v1"])
def test_a_chain_with_an_sql_step_needs_the_ledger(code):
    catalog = Executions(LeastActive(), "test").catalog
    if code:
        catalog.declared.on_bundle(code, Manifest({"log": "shop.py", "pay": "shop.py"}, sql_steps=("pay",)))
    else:
        list_code(catalog, "w1", ["log", "pay"], sql_steps=["pay"])
    assert catalog.declared.needs_ledger(["log", "pay"], code)
    assert not catalog.declared.needs_ledger(["log"], code)
