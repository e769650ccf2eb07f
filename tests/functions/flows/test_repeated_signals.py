"""The key of a signal or request counts once, although the workflow has restarted and forgotten it."""

import pytest

import dida
from dida.errors import BadRequest
from dida.scheduler.ledger.belongings import answers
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


def test_a_signal_is_not_delivered_again_after_many_others():
    with local_client() as d:
        run, other = d.submit(account, 0), d.submit(account, 0)
        for number in [*range(150), 0, 1]:
            run.signal("deposit", 1, key=f"payment{number}")
        other.signal("deposit", 1, key="payment0")
        assert (run.published("total"), other.published("total")) == (150, 1)


def test_a_request_whose_reply_was_dropped_gets_an_error_and_is_not_delivered_again(monkeypatch):
    monkeypatch.setattr(answers, "MAX_REPLIES", 10)
    with local_client() as d:
        run = d.submit(tally, 0)
        assert [run.ask("add", "x", key=f"k{number}") for number in range(150)] == list(range(1, 151))
        assert run.ask("add", "x", key="k149") == 150
        with pytest.raises(BadRequest, match="already read the request with this key"):
            run.ask("add", "x", key="k0")
        assert run.published("total") == 150
