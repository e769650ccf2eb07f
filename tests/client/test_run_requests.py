"""The requests with which a client starts runs."""

import pytest

import dida
from dida.client.outcomes import Started
from dida.client.requests.conversation import Conversation
from dida.errors import NoSuchRun


@dida.operator
def price(item: str) -> int:
    return len(item)


@dida.flow
async def order(flow: dida.Flow, item: str) -> int:
    return await flow.call(price, item)


@pytest.mark.parametrize(("operators", "durable"), [([order], True), ([price, order], True), ([price, "other"], None)])
def test_a_flow_is_durable_even_if_no_worker_can_say_that_it_is_one(operators, durable):
    conversation = Conversation(["localhost:1"], "session", lambda: 0.0)
    assert conversation.request("tea", operators, None, "").durable is durable


@pytest.mark.parametrize(("fields", "advice"), [({}, "raise --keep-runs"), ({"deleted": True}, "it was deleted")])
def test_a_key_whose_run_is_gone_gets_the_advice_that_fits(fields, advice):
    conversation = Conversation(["localhost:1"], "session", lambda: 0.0)
    run = Started("r1", conversation.request("tea", [price], None, ""))

    def refuse(*arguments):
        raise NoSuchRun("r1", "it was deleted", object=fields)

    def start(request, is_resent):
        yield from ()
        return Started("r1", request, repeated=True)

    conversation._ask_scheduler, conversation.start = refuse, start
    with pytest.raises(NoSuchRun, match=advice):
        list(conversation.ended(run, None))
