"""A workflow's failure is reported and counted, and its calls keep their tenant's place in a fair queue."""

import pytest

import dida
from dida.scheduler.executions import outcome_counts

SEEN = []


@pytest.fixture(autouse=True)
def d(dida_client):
    SEEN.clear()
    return dida_client


@dida.task
def tell_user(failure: dida.Failure) -> None:
    SEEN.append(failure)


@dida.task(retries=0, queue="ocr")
def read_page(tenant: str) -> None:
    if tenant == "broken" and not SEEN:
        raise ConnectionError("the vendor is down")
    SEEN.append(tenant)


@dida.flow(on_failure=tell_user)
async def ingest(flow: dida.Flow, tenant: str, pages: int = 1, waits: bool = False) -> None:
    await flow.map(read_page, [tenant] * pages)
    if waits:
        await flow.signal("never")


@dida.flow
async def nested(flow: dida.Flow, tenant: str, pages: int) -> None:
    await flow.call(ingest, tenant, pages)


def test_the_hook_reports_the_failure_and_a_retry_goes_on():
    run = ingest.enqueue("broken")
    run.outcome()
    (failure,) = SEEN
    assert (failure.run, failure.operator, failure.message) == (run.id, "ingest", "the vendor is down")
    run.retry().value()
    assert [failure, "broken"] == SEEN


def test_the_hook_does_not_run_after_a_cancellation():
    ingest.enqueue("tea", waits=True).cancel()
    assert SEEN == ["tea"]


def test_outermost_runs_are_counted_apart_from_their_calls(d):
    nested.enqueue("broken", 1).outcome()
    ingest.enqueue("tea", 30, waits=True).cancel()
    d.options(durable=False).call(read_page, "plain")

    counts = d.system.durable.executions.outcomes
    assert {task: {name: n for name, n in each.items() if n} for task, each in counts.by_task.items()} == {
        "nested": {"failed": 1},
        "tell_user": {"done": 1},
        "ingest": {"cancelled": 1},
        "read_page": {"done": 1},
    }
    assert counts.totals == {"done": 32, "failed": 3, "expected": 0, "cancelled": 1}


def test_the_tasks_beyond_the_bound_on_labels_are_counted_together(d, monkeypatch):
    monkeypatch.setattr(outcome_counts, "MAX_TASKS", 1)
    for workflow in (ingest, nested, nested, ingest, ingest):
        workflow.enqueue("tea", 1).value()
    counts = d.system.durable.executions.outcomes.by_task
    assert {task: each["done"] for task, each in counts.items()} == {"ingest": 3, "others": 2}


@pytest.mark.parametrize("workflow", [ingest, nested])
def test_calls_take_turns_under_their_tenants_key_without_its_limits(d, workflow):
    d.set_queue("ocr", rate="10/s", fair=True, per_key=1, per_key_rate="1/h")
    began = d.system.durable.wall()
    runs = [
        workflow.options(queue_key=tenant).enqueue(tenant, pages) for tenant, pages in [("large", 50), ("small", 2)]
    ]
    for run in runs:
        run.value()
    assert "small" not in SEEN[6:]
    assert d.system.durable.wall() < began + 60
