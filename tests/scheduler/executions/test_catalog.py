"""Which workers have which operators, and what follows for who executes what."""

import pytest

from dida.protocols.wire.specs import TaskSpec
from dida.scheduler.executions import placement, recovery, reported
from dida.scheduler.executions.catalog import Catalog, meant
from dida.scheduler.executions.declared_code import MAX_NAMES, UNLISTED
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import POLICIES
from tools.harness.specs import list_code

WORKERS = {f"w{n}": ("localhost", 4000 + n) for n in (1, 2, 3)}


def catalog() -> Catalog:
    """w1 has A, w2 has B, w3 has said nothing."""
    made = Catalog()
    list_code(made, "w1", ["A"], classes=["Helper"])
    list_code(made, "w2", ["B"])
    return made


def test_who_may_have_an_operator() -> None:
    """Who has said that it has one, or has said nothing; missing is what all have said that they lack."""
    lists = catalog()
    two = {id: WORKERS[id] for id in ("w1", "w2")}
    assert set(lists.able("A", WORKERS)) == {"w1", "w3"}
    assert set(lists.able("C", WORKERS)) == {"w3"}
    assert set(lists.able("Helper", two)) == {"w1"}, "a class that only may be an operator"
    assert lists.missing(["A", "B", "C"], WORKERS) is None
    assert lists.missing(["A", "B", "C", "D"], two) == "C"
    assert lists.missing(["C"], {}) is None, "nobody has said anything"
    assert (lists.all_found(["A", "B"], two), lists.all_found(["A", "C"], WORKERS)) == (True, False)
    lists.offers.on_no_reply("w2")
    assert lists.missing(["C"], two) is None
    list_code(lists, "w2", [f"C{n}" for n in range(MAX_NAMES + 1)])
    assert lists.missing(["C"], two) is None, "too many to be kept"


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("Confrim", "did you mean Confirm?"),
        ("charge", "did you mean Charge?"),
        ("Ship", "did you mean ShipOperator?"),
        (
            "Zzz",
            "the workers have Charge, Confirm, ShipOperator: add its file to their folder, or correct it",
        ),
    ],
)
def test_what_was_meant(name: str, hint: str) -> None:
    """A name that is nearly right is told; else what there is."""
    assert meant(name, {"Charge", "Confirm", "ShipOperator"}) == hint


def test_what_was_meant_of_nothing_and_of_much() -> None:
    """Where there are no operators the folder is named; of many only some are shown."""
    assert "--operators" in meant("A", ())
    many = meant("Zzz", {f"Name{n:02}" for n in range(15)})
    assert many.startswith("the workers have Name00, Name01,")
    assert " and 5 more: " in many


def test_an_operator_whose_engine_is_lacking() -> None:
    """It goes to the workers that have the engine; if none has, the hint names it."""
    catalog = Catalog()
    list_code(catalog, "w1", ["A"], unable={"B": "it needs the engine dask"})
    list_code(catalog, "w2", ["A", "B"])
    assert set(catalog.able("B", {id: WORKERS[id] for id in ("w1", "w2")})) == {"w2"}
    alone = {"w1": WORKERS["w1"]}
    assert catalog.missing(["A", "B"], alone) == "B"
    assert catalog.hint("B", alone) == "it needs the engine dask"


@pytest.mark.parametrize("policy", POLICIES.values(), ids=list(POLICIES))
def test_a_step_goes_to_who_has_its_operator(policy: type) -> None:
    """Planned, chosen anew when its turn has come, and given to another worker: never to one that lacks it."""
    executions = Executions(policy(), "x")
    for worker in WORKERS:
        executions.policy.on_worker(worker)
    list_code(executions.catalog, "w1", ["A"])
    list_code(executions.catalog, "w2", ["A", "B"])
    list_code(executions.catalog, "w3", ["B"])
    for _ in range(6):
        run = placement.start_run(executions, "13", ["A", "B", "A"], {}, WORKERS, 0.0)
        assert all(step.worker in {"A": ("w1", "w2"), "B": ("w2", "w3")}[step.operator] for step in run.chain)
        chosen = reported.on_completed(executions, run.id, 0, 1.0, workers=WORKERS) or run.chain[1]
        assert chosen.worker in ("w2", "w3")
        other = placement.reassign(executions, run.id, 1, (chosen.worker,), WORKERS, 2.0, sure=True)
        assert {chosen.worker, other.worker} == {"w2", "w3"}


def test_a_step_whose_only_worker_is_gone() -> None:
    """It stays with the worker that has its operator, which may come back, and moves when another one has it."""
    executions = Executions(POLICIES["least-active"](), "x")
    for worker in ("w1", "w2", "w3"):
        executions.policy.on_worker(worker)
    list_code(executions.catalog, "w1", ["A"])
    list_code(executions.catalog, "w2", ["B"])
    run = placement.start_run(executions, "13", ["B"], {}, {id: WORKERS[id] for id in ("w1", "w2")}, 0.0)
    left = {"w1": WORKERS["w1"]}
    assert recovery.on_lost(executions, run, left, 1.0) is None
    assert (run.chain[0].worker, bool(run.redispatch_reason)) == ("w2", True)
    for reachable, expected in ((left, "w2"), ({**left, "w3": WORKERS["w3"]}, "w3")):
        new = placement.reassign(executions, run.id, 0, ("w2",), reachable, 2.0, sure=True)
        assert new.worker == expected
    assert {id: load.active for id, load in executions.policy.loads.items()} == {"w1": 0, "w2": 0, "w3": 1}


def test_answers_follow_the_lists():
    """What all lists share is not found at a worker without a list, and a forgotten list takes its flows along."""
    lists = Catalog()
    list_code(lists, "w1", ["A", "checkout"], flows=["checkout"])
    assert lists.all_found(["A"], WORKERS)
    assert not lists.all_found(["A"], {"w2": WORKERS["w2"]})
    assert lists.declared.needs_ledger(["checkout"], "")
    lists.offers.on_connected("w1")
    assert lists.declared.listed("checkout", "") is UNLISTED


def test_a_hint_names_the_users_tasks_before_those_of_celery():
    names = {"shop.mail", "dida.celery.record_ending", *(f"celery.task{n}" for n in range(10))}
    assert meant("Zzz", names).startswith("the workers have shop.mail, celery.task0,")


@pytest.mark.parametrize("order", [("w1", "w2"), ("w2", "w1")])
def test_a_worker_that_has_not_imported_a_task_leaves_its_complete_spec_alone(order):
    lists, specs = Catalog(), {"w1": TaskSpec(queue="mail", rate=2.0), "w2": TaskSpec(is_complete=False)}
    for worker in order:
        list_code(lists, worker, ["A"], more_specs={"A": specs[worker]})
    assert lists.declared.listed("A", "") == specs["w1"]


def test_a_task_stays_sensitive_until_a_worker_has_imported_it_without_that_option():
    lists = Catalog()
    list_code(lists, "w1", ["A"], sensitive=["A"])
    lists.offers.on_connected("w1")
    list_code(lists, "w1", ["A"], more_specs={"A": TaskSpec(is_complete=False)})
    assert lists.declared.is_sensitive(["A"])
    list_code(lists, "w1", ["A"])
    assert not lists.declared.is_sensitive(["A"])
