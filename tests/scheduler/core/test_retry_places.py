"""One broken worker uses up no task's retries, and healthy systems do not pay for that."""

import pytest

from dida.protocols.wire.runs import Run
from dida.scheduler.runs.catalog import Catalog
from dida.scheduler.runs.failing_workers import FailedStep, usual_worker
from dida.scheduler.runs.retry_places import RetryPlaces
from tests.support.broken_workers import Case, Fleet
from tests.support.specs import list_code

WORKERS = {"w1": ("a", 1), "w2": ("a", 2), "w3": ("b", 1)}


@pytest.mark.parametrize("kind", ["threads", "pool", "celery"])
@pytest.mark.parametrize("load", [0.5, float("inf")])
def test_no_task_fails_beside_a_broken_worker(kind, load):
    assert Fleet(Case(kind, 2, load, tasks=40)).play()[0] == 0


def test_no_task_fails_beside_a_broken_machine_with_two_workers():
    assert Fleet(Case("threads", 4, broken=("w1", "w2"), tasks=40, per_machine=2)).play()[0] == 0


def test_failures_on_all_workers_alike_cost_a_backlog_little(monkeypatch):
    case = Case("celery", 3, broken=(), tasks=150, flaky=0.1)
    seconds = Fleet(case).play()[1]
    monkeypatch.setattr(RetryPlaces, "has_failed", lambda places, run: False)
    assert seconds <= 1.05 * Fleet(case).play()[1]


def behind_long_tasks(**options):
    """Return a fleet whose good worker has just been filled with long tasks, and a run that has failed on the other."""
    fleet = Fleet(Case("celery", 2, seconds=(1000.0,)))
    for number in range(4):
        fleet.workers.reachable = {"w2": fleet.workers.there["w2"]}
        fleet.send(f"long{number}")
        fleet.run(0.1)
    fleet.workers.reachable = fleet.workers.there
    (reply,) = fleet.start(fleet.machine.submit(Run("short", ("a",), durable=True, **options)))
    return fleet, reply.words[0]


def times_of_attempts(fleet):
    times = [time for time, input, _ in fleet.attempts if input == "short"]
    return [round(time - times[0]) for time in times]


def test_a_retry_waits_only_while_the_good_worker_has_lately_been_sent_work():
    fleet, run = behind_long_tasks()
    fleet.run(10)
    assert fleet.machine.term.views.get(run).durable.waiting_for == "a free worker on which a is not failing"
    fleet.run(40)
    assert times_of_attempts(fleet) == [0, 1, 30, 34]


def test_a_run_with_its_own_deadline_never_waits():
    fleet, _ = behind_long_tasks(run_deadline=100.0)
    fleet.run(10)
    assert times_of_attempts(fleet) == [0, 1, 3, 7]


def test_a_worker_that_has_succeeded_again_gets_retries_at_once():
    fleet, _ = behind_long_tasks()
    fleet.run(5)
    fleet.case = fleet.case._replace(broken=(), seconds=(0.1,))
    fleet.send("healed")
    fleet.run(1)
    assert times_of_attempts(fleet) == [0, 1, 5]


def choice(places, free=WORKERS, waits_until=30.0):
    chosen = places.choose("r1", "a", WORKERS, free.__contains__, waits_until, 0.0)
    return chosen and set(chosen)


def test_another_machine_comes_before_another_worker():
    places = RetryPlaces()
    places.on_retry("r1", "a", "w1", "a", 2, expires=False)
    assert (choice(places), choice(places, free={"w1", "w2"})) == ({"w3"}, {"w2"})


@pytest.mark.parametrize("expires", [False, True])
def test_a_success_ends_a_workers_failing_and_a_task_that_expires_never_waits(expires):
    places = RetryPlaces()
    places.on_sent("w3", 0.0)
    places.on_retry("r1", "a", "w1", "a", 2, expires)
    assert choice(places, free={"w1"}) == ({"w1"} if expires else None)
    assert choice(places, free={"w1"}, waits_until=0.0) == {"w1"}
    places.on_success("r2", "a", "w1")
    assert choice(places, free={"w1"}) == {"w1"}


def test_a_single_failure_on_a_healthy_worker_delays_no_retry():
    places = RetryPlaces()
    places.on_sent("w3", 0.0)
    places.on_retry("r1", "a", "w1", "a", 1, expires=False)
    assert choice(places, free={"w1"}) == {"w1"}

    places.on_last_failure("r1", "a", "w1")
    places.on_retry("r1", "a", "w1", "a", 1, expires=False)
    assert choice(places, free={"w1"}) is None


@pytest.mark.parametrize(
    ("operator", "counts", "workers", "named"),
    [
        ("a", (9, 1), WORKERS, True),
        ("a", (8, 2), WORKERS, False),
        ("a", (4, 0), WORKERS, False),
        ("a", (9, 0), {"w1": WORKERS["w1"]}, False),
        ("main", (9, 0), WORKERS, False),
    ],
    ids=["nearly all", "most", "few", "no other worker", "a workflow"],
)
def test_a_cause_names_the_worker_of_nearly_all_its_runs(operator, counts, workers, named):
    catalog = Catalog()
    for worker in workers:
        list_code(catalog, worker, ["a", "main"], flows=["main"])
    steps = [FailedStep(operator, "w1")] * counts[0] + [FailedStep(operator, "w2")] * counts[1]
    assert usual_worker(steps, catalog, workers) == (
        {"mostly_on": {"worker": "w1", "runs": 9, "of": 10}} if named else {}
    )
