"""The steps of durable runs while no worker can take them."""

from dida.chains.runs import Runs
from dida.chains.scheduling import LeastActive
from dida.ledger.children import Children
from dida.ledger.effects import Launch
from dida.ledger.views import Views
from dida.wire.durable import ChangeQueue
from tests.support.ledgers import StoredLedger

WORKERS = {"w1": ("127.0.0.1", 1)}


def test_a_run_whose_operator_is_missing_says_so_and_shields_the_backlog():
    """It keeps its slot, or all runs behind it would fail with it after the same 120 s."""
    stored, runs = StoredLedger(), Runs(LeastActive(), "test")
    runs.catalog.on_list("w1", ["other"])
    runs.catalog.threads["w1"] = 1
    children, views = Children(stored.ledger, runs), Views(stored.ledger, runs)
    stored.answer(ChangeQueue("set", "q", concurrency=1))
    ids = [stored.submit(operators=("gone",), queue="q") for _ in range(2)]
    stored.advance()
    children.launch(next(each for each in stored.effects if isinstance(each, Launch)), WORKERS)
    assert not stored.advance(119)
    assert not list(children.resume(WORKERS))
    assert [views.get(id).durable.waiting_for for id in ids] == ["a worker that has gone", "a free slot in queue q"]
    stored.advance(1)
    (failed,) = children.resume(WORKERS)
    assert failed.reason.startswith("no worker has the operator gone: the workers have other")


def test_a_step_does_not_fail_while_a_worker_is_importing_its_application():
    stored, runs = StoredLedger(), Runs(LeastActive(), "test")
    runs.catalog.on_list("w1", [])
    runs.catalog.threads["w1"] = 1
    runs.catalog.loading.add("w1")
    children = Children(stored.ledger, runs)
    stored.submit()
    stored.advance()
    children.launch(next(each for each in stored.effects if isinstance(each, Launch)), WORKERS)
    stored.advance(200)
    assert not list(children.resume(WORKERS))
