"""A name that stands for a call is not silently answered with the result of another call."""

import threading
import tracemalloc
from collections.abc import Iterable
from functools import partial

import pydantic
import pytest

import dida
from dida.errors import BadRequest
from dida.testing import run_chain
from tests.functions.support import accepted


def charge(customer, lock=None, note=None):
    return f"receipt for {customer}"


def billing(call):
    """Return an operator whose second attempt has a shorter list of customers than its first."""

    @dida.operator(retries=1)
    def bill(ctx: dida.Context) -> list[str]:
        customers = ["ada", "bob"][ctx.attempt - 1 :]
        receipts = [call(ctx, number, customer) for number, customer in enumerate(customers)]
        if ctx.attempt == 1:
            raise ConnectionError
        return receipts

    return bill


NUMBERED = [
    lambda ctx, number, customer: ctx.once(f"charge-{number}", charge, customer),
    lambda ctx, number, customer: ctx.once(f"charge-{number}", charge, lock=threading.Lock(), customer=customer),
    lambda ctx, number, customer: ctx.once(f"charge-{number}", partial(charge, customer)),
]


@pytest.mark.parametrize("call", NUMBERED)
def test_a_record_does_not_answer_other_arguments(dida_client, call):
    run = dida_client.options(durable=True).submit(billing(call))
    with pytest.raises(dida.RunFailed, match=r"ctx.once\('charge-0', …\) .* other arguments: use a name .* closure"):
        run.value()


def test_a_closure_may_have_arguments_that_vary(dida_client):
    def call(ctx, number, customer):
        return ctx.once(f"charge-{number}", lambda: charge(customer))

    assert dida_client.options(durable=True).call(billing(call)) == ["receipt for ada"]


def test_a_run_from_before_format_8_gets_the_record_and_a_warning(dida_client):
    with pytest.warns(dida.DidaWarning, match="other arguments"), accepted(dida_client, is_old=True):
        run = dida_client.options(durable=True).submit(billing(NUMBERED[0]))
    assert run.value() == ["receipt for ada"]
    assert "other arguments" in run.status()["warnings"][0]


def test_run_chain_refuses_too():
    with pytest.raises(dida.InvalidValue, match="other arguments"):
        run_chain([billing(NUMBERED[0])], "")


def test_the_same_arguments_give_no_warning_whatever_their_order_and_their_unencodable_parts(dida_client):
    def call(ctx, number, customer):
        note = dict(sorted({"a": 1, "b": {"x", "y"}}.items(), reverse=ctx.attempt == 2))
        return ctx.once(f"charge-{customer}", charge, customer, threading.Lock(), note=note)

    run = dida_client.options(durable=True).submit(billing(call))
    assert run.value() == ["receipt for bob"]
    assert "warnings" not in run.status()


def test_arguments_count_as_they_were_before_the_call(dida_client):
    def call(ctx, number, customer):
        return ctx.once("pop", list.pop, ["a", "b"])

    @dida.operator(retries=1)
    async def pops(ctx: dida.AsyncContext) -> str:
        last = await call(ctx, 0, "")
        if ctx.attempt == 1:
            raise ConnectionError
        return last

    assert dida_client.options(durable=True).call(pops) == "b"


@pytest.mark.parametrize("options", [{"unique": "k"}, {"unique": "k", "debounce": 1}, {"debounce": 1}])
def test_map_refuses_a_unique_key_before_anything_starts(dida_client, options):
    @dida.operator
    def upper(text: str) -> str:
        return text.upper()

    with pytest.raises(BadRequest, match="map"):
        list(dida_client.options(**options).map(["a", "b"], [upper]))
    assert dida_client.runs().runs == []


def test_a_lazy_argument_reaches_the_function_unconsumed(dida_client):
    class Batch(pydantic.BaseModel):
        amounts: Iterable[int]

    @dida.operator
    def total(ctx: dida.Context) -> int:
        return ctx.once("total", lambda batches: sum(batches[0].amounts), [Batch(amounts=[1, 2, 3])])

    assert dida_client.options(durable=True).call(total) == 6


def test_a_large_argument_is_not_copied(dida_client):
    content = b"x" * 2**24

    @dida.operator
    def upload(ctx: dida.Context) -> int:
        tracemalloc.start()
        try:
            ctx.once("upload", len, {"content": content})
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert dida_client.options(durable=True).call(upload) < len(content) / 4
