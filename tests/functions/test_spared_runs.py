"""A refusal of ledger format 8 applies to no run that was accepted before it, nor to what that run causes."""

import pytest

import dida
from tests.functions.support import accepted

SOLD = []


@dida.task
def mail() -> None:
    pass


@dida.task(atomic=True, retries=0)
def sell(ctx: dida.Context) -> None:
    if ctx.state.get("broken", object, default=False):
        raise ValueError("broken")
    mail.enqueue()
    SOLD.append(ctx.run)


@dida.task(atomic=True, retries=0)
def sell_after(failure: dida.Failure) -> None:
    mail.enqueue()
    SOLD.append(failure.run)


@dida.task(retries=0, on_failure=sell_after)
def hooked() -> None:
    raise ValueError("no")


@dida.flow
async def calling(flow: dida.Flow) -> None:
    await flow.call(sell)


@dida.flow
async def nesting(flow: dida.Flow) -> None:
    await flow.call(calling)


@dida.flow
async def compensating(flow: dida.Flow) -> None:
    flow.on_failure(sell)
    raise ValueError("no")


@dida.flow
async def restarting(flow: dida.Flow, is_first: bool = True) -> None:
    if is_first:
        await flow.restart(False)
    await flow.call(sell)


@pytest.fixture(autouse=True)
def nothing_sold():
    SOLD.clear()


@pytest.mark.parametrize("is_old", [True, False], ids=["old", "new"])
@pytest.mark.parametrize("function", [sell, hooked, calling, nesting, compensating, restarting])
def test_only_the_family_of_an_old_run_may_send_from_an_atomic_task(dida_client, function, is_old):
    with accepted(dida_client, is_old):
        run = dida_client.options(durable=True).submit(function)
    run.outcome()
    for each in dida_client.runs().runs:
        dida_client.find(each.run).outcome()
    assert len(SOLD) == is_old


def test_a_retry_keeps_the_old_rules(dida_client):
    dida_client.state.set("broken", True)
    with accepted(dida_client, is_old=True):
        run = dida_client.submit(calling)
    assert run.outcome().state == "failed"
    dida_client.state.set("broken", False)
    run.retry()
    run.value()
    assert len(SOLD) == 1


def test_a_plain_run_follows_the_new_rules(dida_client):
    with accepted(dida_client, is_old=True):
        assert "on every try" in dida_client.options(durable=False).submit(sell).outcome().reason
