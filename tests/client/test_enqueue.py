"""`enqueue` and `find` of tasks and flows, on the system of the `dida_client` fixture."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import date

import pytest

import dida
from dida.blobs.references import pack
from dida.client import awaited
from dida.errors import BadRequest, NoSuchRun, UserError
from dida.functions.origin import sql_body


@dataclass
class Invoice:
    order: int
    due: date


@dida.task(retries=3)
def write_invoice(order: int) -> Invoice:
    return Invoice(order, date(2030, 1, 2))


@dida.operator
def plain(order: int) -> int:
    return order


@dida.flow
async def bill(flow: dida.Flow, order: int) -> Invoice:
    return await flow.call(write_invoice, order)


INVOICE = Invoice(7, date(2030, 1, 2))


def is_durable(run):
    return bool(run.status().get("durable"))


def runs_of(client, function):
    return client.runs(operator=function).runs


@pytest.mark.parametrize("function", [write_invoice, bill])
def test_enqueue_stores_a_durable_run_and_find_decodes_its_result(dida_client, function):
    run = function.enqueue(order=7)
    assert isinstance(run, dida.Run)
    assert is_durable(run)
    assert run.value() == function.find(run.id).value() == INVOICE


@pytest.mark.parametrize("function", [write_invoice, bill])
def test_a_key_returns_the_same_run_and_finds_it(dida_client, function):
    run = function.options(key="order-7").enqueue(7)
    assert function.options(key="order-7").enqueue(7).id == function.find(key="order-7").id == run.id
    assert function.find(key="order-7").value() == INVOICE


def test_find_refuses_what_it_cannot_find(dida_client):
    with pytest.raises(NoSuchRun):
        write_invoice.find(key="nothing")
    with pytest.raises(NoSuchRun):
        write_invoice.find("nothing").status()
    with pytest.raises(TypeError, match="either a run's id or key"):
        write_invoice.find()
    with pytest.raises(TypeError, match="either a run's id or key"):
        asyncio.run(write_invoice.afind("id", key="key"))


@pytest.mark.parametrize("function", [write_invoice, bill])
def test_the_awaitable_methods_return_runs_whose_methods_are_awaited(dida_client, function):
    async def main():
        run = await function.options(key="k").aenqueue(7)
        runs = [run, await function.afind(run.id), await function.afind(key="k")]
        assert all(isinstance(each, awaited.Run) for each in runs)
        assert (await run.status())["durable"]
        return [await each.value() for each in runs]

    assert asyncio.run(main()) == [INVOICE] * 3


def test_a_method_of_an_awaited_run_begins_before_it_is_awaited(dida_client):
    async def main():
        run = await write_invoice.options(delay="1h").aenqueue(7)
        await asyncio.wait([run.cancel()])  # it takes no coroutine
        return (await run.status()).phase

    assert asyncio.run(main()) == "cancelled"


def test_aenqueue_leaves_the_event_loop_free(dida_client):
    @dida.task
    def thread() -> int:
        return threading.get_ident()

    async def main():
        return await (await thread.aenqueue()).value()

    assert asyncio.run(main()) != threading.get_ident()


def test_only_enqueue_and_submit_of_the_function_make_a_task_durable(dida_client):
    d = dida_client
    assert is_durable(d.submit(write_invoice, 7))
    assert not is_durable(d.options(durable=False).submit(write_invoice, 7))
    assert not is_durable(write_invoice.options(durable=False).enqueue(7))
    assert not is_durable(d.submit("write_invoice", 7))
    assert not is_durable(d.run(7, [write_invoice]))
    assert not is_durable(d.submit(plain, 7))
    assert d.call(write_invoice, 7) == INVOICE
    assert not is_durable(d.find(runs_of(d, write_invoice)[0].run))


def test_options_add_up_and_leave_the_task_as_it_was(dida_client):
    later = write_invoice.options(delay="10m", tags={"a": "1"}, priority=1)
    status = later.options(tags={"b": "2"}, priority=2).enqueue(7).status()
    assert (status.phase, status["tags"], status["priority"]) == ("queued", {"a": "1", "b": "2"}, 2)
    assert later.enqueue(7).status()["tags"] == {"a": "1"}
    assert write_invoice.enqueue(7).status().phase == "done"
    assert not is_durable(dida_client.submit(plain, 7))


def test_a_wrong_option_is_refused_where_it_is_given():
    with pytest.raises(TypeError, match="no run option countdown"):
        write_invoice.options(countdown=3)
    with pytest.raises(BadRequest, match="delay"):
        write_invoice.options(delay="soon")


def test_task_options_apply_unless_the_call_has_its_own(dida_client):
    with dida.task_options(queue_key="block", tags={"a": "1"}):
        first = write_invoice.enqueue(7)
        second = asyncio.run(write_invoice.options(queue_key="own", tags={"b": "2"}).aenqueue(7))
    statuses = [dida_client.find(run.id).status() for run in (first, second)]
    assert [(each["queue_key"], each["tags"]) for each in statuses] == [
        ("block", {"a": "1"}),
        ("own", {"a": "1", "b": "2"}),
    ]


@pytest.mark.parametrize(("key", "sent"), [(None, 2), ("once", 1)])
def test_a_repeated_task_sends_again_unless_it_gives_a_key(dida_client, key, sent):
    attempts = []

    @dida.task(retries=1)
    def sender() -> None:
        attempts.append(write_invoice.options(key=key).enqueue(7).id)
        if len(attempts) == 1:
            raise OSError("once")

    sender.enqueue().value()
    assert len(attempts) == 2
    assert len(set(attempts)) == len(runs_of(dida_client, write_invoice)) == sent


def test_an_async_task_can_send_and_await_another(dida_client):
    @dida.task
    async def sender() -> int:
        return (await (await write_invoice.aenqueue(7)).value()).order

    assert sender.enqueue().value() == 7


@pytest.mark.parametrize("method", ["enqueue", "aenqueue", "find", "afind"])
def test_a_flow_is_told_to_use_flow_call(dida_client, method):
    @dida.flow
    async def sender(flow: dida.Flow) -> None:
        await getattr(write_invoice, method)("7" if "find" in method else 7)

    with pytest.raises(dida.RunFailed, match=r"write_invoice.* at every replay: .*await flow\.call\("):
        sender.enqueue().value()
    assert not runs_of(dida_client, write_invoice)


def test_an_sql_step_gets_the_error_of_submit(dida_client):
    token = sql_body.set(object())
    try:
        with pytest.raises(UserError) as expected:
            dida_client.submit(write_invoice, 7)
        for send in (lambda: write_invoice.enqueue(7), lambda: asyncio.run(write_invoice.aenqueue(7))):
            with pytest.raises(UserError) as raised:
                send()
            assert str(raised.value) == str(expected.value)
    finally:
        sql_body.reset(token)


def test_a_parameter_may_have_the_name_of_one_of_ours(dida_client):
    @dida.task
    def names(self: int, key: int, function: int) -> int:
        return self + key + function

    assert names.enqueue(self=1, key=2, function=3).value() == 6


def test_an_argument_that_looks_like_a_blob_reference_arrives_as_it_is(dida_client):
    @dida.task
    def length(text: str) -> int:
        return len(text)

    lookalike = str.__str__(pack("a" * 10**6, "it"))
    assert length.enqueue(lookalike).value() == len(lookalike)
