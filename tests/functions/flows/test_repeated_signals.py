"""The key of a signal or request counts once, although the workflow has restarted and forgotten it."""

import pytest

import dida
from dida.errors import BadRequest
from dida.scheduler.ledger.belongings import answers
from dida.scheduler.ledger.workflows.history import REMEMBERED_SIGNALS
from dida.testing import local_client


@dida.flow
async def account(flow, total: int) -> None:
    for _ in range(20):
        flow.publish("total", total)
        total += await flow.signal("deposit", int)
    flow.restart(total)


@dida.flow
async def tally(flow, total: int) -> None:
    for _ in range(20):
        request = await flow.request("add", str)
        total += 1
        flow.publish("total", total)
        request.reply(total)
    flow.restart(total)


@dida.flow
async def order(flow, is_paid: bool) -> str:
    if not is_paid:
        await flow.signal("paid", str)
        for _ in range(REMEMBERED_SIGNALS):
            await flow.signal("reminder", str)
        flow.restart(True)
    return await flow.signal("shipped", str)


def test_a_signal_is_not_delivered_again_after_many_others():
    with local_client() as d:
        run, other = d.submit(account, 0), d.submit(account, 0)
        for number in [*range(150), 0, 1]:
            run.signal("deposit", 1, key=f"payment{number}")
        other.signal("deposit", 1, key="payment0")
        assert (run.published("total"), other.published("total")) == (150, 1)


def test_a_signal_of_another_name_may_have_the_key_of_a_forgotten_one():
    with local_client() as d:
        run = d.submit(order, False)
        run.signal("paid", "by card", key="order7")
        for _ in range(REMEMBERED_SIGNALS):
            run.signal("reminder", "soon")
        run.signal("shipped", "by rail", key="order7")
        assert run.value(5) == "by rail"


def test_a_request_whose_reply_was_dropped_gets_an_error_and_is_not_delivered_again(monkeypatch):
    monkeypatch.setattr(answers, "MAX_REPLIES", 10)
    with local_client() as d:
        run = d.submit(tally, 0)
        assert [run.ask("add", "x", key=f"k{number}") for number in range(150)] == list(range(1, 151))
        assert run.ask("add", "x", key="k149") == 150
        with pytest.raises(BadRequest, match="already read the request with this key"):
            run.ask("add", "x", key="k0")
        assert run.published("total") == 150
