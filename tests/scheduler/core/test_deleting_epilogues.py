"""Deleting a run deletes its hooks, but no task that its code has sent."""

import pytest

import dida


@dida.task(queue="alerts")
def alert(failure: dida.Failure) -> None: ...


@dida.task
def notify() -> None: ...


@dida.task(on_failure=alert)
def charge(address: str) -> None:
    notify.enqueue()
    raise dida.NonRetryable("declined")


@dida.flow
async def order(flow, address: str) -> None:
    await flow.call(charge, address)


def operators(d):
    return sorted(run.operators[0].rpartition(".")[2] for run in d.runs(limit=1000).runs)


@pytest.mark.slow
@pytest.mark.parametrize("task", [charge, order])
@pytest.mark.parametrize("later_runs", [0, 400], ids=["recent", "compressed"])
def test_a_hook_goes_with_its_run(dida_client, task, later_runs):
    dida_client.options(durable=True, tags={"customer": "7"}).submit(task, "1 Example Street").outcome()
    for _ in range(later_runs):
        notify.enqueue()
    dida_client.advance(5)
    assert "alert" in operators(dida_client)
    assert dida_client.delete_runs(tags={"customer": "7"}) == 1
    assert operators(dida_client) == ["notify"] * (1 + later_runs)


def test_a_hook_that_is_still_open_is_named(dida_client, caplog):
    dida_client.set_queue("alerts")
    dida_client.pause_queue("alerts")
    run = charge.enqueue("1 Example Street")
    run.outcome()
    (hook,) = dida_client.runs(operator=alert).runs
    assert dida_client.delete_runs(run.id) == 1
    assert f"delete them when they end: {hook.run}" in caplog.text
