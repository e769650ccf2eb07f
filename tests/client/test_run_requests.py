"""The requests with which a client starts runs."""

import pytest

import dida
from dida.client.conversation import Conversation


@dida.operator
def price(item: str) -> int:
    return len(item)


@dida.flow
async def order(flow: dida.Flow, item: str) -> int:
    return await flow.call(price, item)


@pytest.mark.parametrize(("operators", "durable"), [([order], True), ([price, order], True), ([price, "other"], False)])
def test_a_flow_is_durable_even_if_no_worker_can_say_that_it_is_one(operators, durable):
    conversation = Conversation(["localhost:1"], "session", lambda: 0.0)
    assert conversation.request("tea", operators, None, "").durable == durable
