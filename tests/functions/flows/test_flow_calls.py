import ast
import asyncio
import logging
import weakref
from contextlib import suppress
from datetime import timedelta

import anyio
import pytest
from twisted.internet.defer import Deferred

import dida
from dida.functions.flows.awaits import forgotten_await
from dida.functions.flows.syntax import AST_LOCK
from dida.scheduler.ledger.workflows import flows
from dida.testing import NotDeterministic, every_crash
from tests.support.flows import do, echo, log, reason, undo


def test_time_ids_and_chance_are_stable_on_replay_and_differ_between_runs(d):
    @dida.flow
    async def stable(flow) -> str:
        began = flow.now()
        text = await flow.call(echo, f"{flow.uuid()} {flow.random.random()} {began}")
        await flow.sleep(timedelta(days=3))
        assert (flow.now() - began).days == 3
        return text

    assert not set(d.call(stable).split()[:2]) & set(d.call(stable).split()[:2])


def test_a_flow_runs_chains_and_can_be_a_step_of_one(d):
    @dida.flow
    async def twice(flow, text: str) -> str:
        return await flow.run(text * 2, [echo, do])

    assert d.run("a", [do, twice, twice, do]).result().output == "aaaa"
    assert log(d) == ["a", "aa", "aaaa", "aaaa"]


def test_a_failure_has_the_original_type_and_message(d):
    @dida.flow
    async def catching(flow) -> list[str]:
        try:
            await flow.call(do, "a")
        except dida.StepFailed as failed:
            return [failed.operator, failed.type_name, failed.message]

    d.state.set("broken", ["a"])
    assert d.call(catching) == ["do", "ValueError", "a is broken"]


@pytest.mark.parametrize("foreign", [lambda: asyncio.sleep(1), lambda: asyncio.sleep(0), Deferred])
@pytest.mark.parametrize("gathered", [False, True])
def test_a_foreign_awaitable_fails_with_its_line(dida_client, foreign, gathered):
    @dida.flow
    async def wrong(flow):
        await (flow.gather(foreign()) if gathered else foreign())

    line = wrong.__code__.co_firstlineno + 2
    assert f"at test_flow_calls.py line {line}: use flow.sleep" in reason(dida_client.submit(wrong))


def test_bad_signals_are_refused_and_the_flow_keeps_waiting(d):
    @dida.flow
    async def ask(flow) -> int:
        return await flow.signal("n", int)

    run = d.submit(ask)
    with pytest.raises(dida.errors.BadRequest, match="signal n: Expected `int`, got `array`"):
        run.signal("n", [1])
    run.signal("n", 1)
    assert run.value() == 1
    with pytest.raises(dida.errors.BadRequest, match="already ended"):
        run.signal("n", 2)
    with pytest.raises(dida.errors.BadRequest, match="not a flow"):
        d.options(delay=5).submit(echo, "").signal("n", 1)


def test_an_oversized_history_fails_and_compensates(d, monkeypatch):
    @dida.flow
    async def endless(flow):
        flow.on_failure(undo, "a")
        while True:
            await flow.sleep(1)

    monkeypatch.setattr(flows, "MAX_HISTORY_BYTES", 5000)
    assert "use flow.restart" in reason(d.submit(endless))
    assert log(d) == ["-a"]


def test_endless_recursion_is_refused(dida_client):
    @dida.flow
    async def deep(flow):
        await flow.call(deep)

    assert "nested 100 deep" in reason(dida_client.submit(deep))


def test_a_history_of_many_pages_is_replayed(dida_client):
    @dida.flow
    async def large(flow) -> int:
        texts = await flow.map(echo, [str(n) * 150_000 for n in range(5)])
        return len(set(texts)) + await flow.signal("n", int)

    run = dida_client.submit(large)
    dida_client.system.durable.crash()
    run.signal("n", 1)
    assert run.value() == 6


def test_all_rows_of_a_flow_expire(d):
    @dida.flow
    async def brief(flow):
        await flow.options(undo=undo).map(do, "abc")

    d.call(brief)
    d.advance(timedelta(days=8))
    assert list(d.system.durable.records) == ["Format/ledger"]


def test_every_crash_interrupts_a_flow_at_each_event():
    @dida.flow
    async def order(flow, item: str):
        await flow.options(undo=undo).call(do, item)
        await flow.signal("paid", bool)
        await flow.signal("shipped", timeout=60)

    runs = list(every_crash(order, "a", signals={"paid": True}, may_fail=True))
    assert [run.crash.event for run in runs] == [1, 2, 3, 4]
    assert all("no signal shipped" in run.reason and run.storage.values["log"] == '["a","-a"]' for run in runs)


def test_every_crash_finds_a_flow_that_is_not_deterministic():
    numbers = iter(range(100))

    @dida.flow
    async def gambler(flow):
        await flow.call(echo, str(next(numbers)))

    with pytest.raises(NotDeterministic, match="diverged"):
        list(every_crash(gambler))


def test_results_alone_can_overflow_a_history(d, monkeypatch):
    @dida.flow
    async def greedy(flow):
        await flow.map(echo, ["x" * 3000] * 5)

    monkeypatch.setattr(flows, "MAX_HISTORY_BYTES", 5000)
    assert "limit of its history" in reason(d.submit(greedy))


def test_a_full_storage_holds_flows_back_until_there_is_room(dida_client):
    @dida.flow
    async def later(flow) -> str:
        await flow.sleep(1)
        return await flow.call(do, "a")

    run = dida_client.submit(later)
    dida_client.system.durable.storage_state = dida_client.system.durable.ledger.storage = {
        "crowded": True,
        "brimming": True,
        "stored": 0,
    }
    dida_client.advance(2)
    assert "room in the storage" in run.status()["waiting_for"]
    dida_client.system.durable.storage_state = dida_client.system.durable.ledger.storage = {}
    dida_client.advance(1)
    assert run.value() == "a"


def test_a_forgotten_await_is_refused_with_its_line(dida_client):
    @dida.flow
    async def careless(f):
        f.options(undo=undo).call(do, "a")

    with pytest.raises(dida.errors.BadRequest, match=f"line {careless.__code__.co_firstlineno + 2} .* put await"):
        dida_client.call(careless)


def test_a_foreign_awaitable_is_not_returned_as_a_failure(dida_client):
    @dida.flow
    async def wrong(flow):
        await flow.gather(asyncio.sleep(1), flow.sleep(1), return_exceptions=True)

    assert f"line {wrong.__code__.co_firstlineno + 2}: use flow.sleep" in reason(dida_client.submit(wrong))


@pytest.mark.parametrize(
    ("value", "why"), [("x" * 600_000, "600,000 bytes"), ("\udc80", "UTF-8")], ids=["long", "text"]
)
def test_the_value_of_stop_is_checked_like_a_result(dida_client, value, why):
    dida_client.system.catalog.blobs = ""

    @dida.flow
    async def early(flow):
        raise dida.Stop(value)

    assert why in reason(dida_client.submit(early))


async def branches(f):
    return "yes" if f.signal("approved", bool) else "no"


async def negates(f):
    approved = f.signal("approved", bool)
    return not approved


async def compares(f):
    return f.call(do, "a") == "a"


async def discards(f):
    _payment: str = f.call(do, "a")


@pytest.mark.parametrize("careless", [branches, negates, compares, discards])
def test_a_call_is_not_taken_for_its_value(dida_client, careless):
    with pytest.raises(dida.errors.BadRequest, match=f"line {careless.__code__.co_firstlineno + 1} .* put await"):
        dida_client.call(dida.flow(careless))


def test_a_call_may_be_awaited_later(dida_client):
    @dida.flow
    async def later(f, both: bool):
        first = f.call(echo, "a")
        second = f.call(echo, "b") if both else None
        third = both and f.call(echo, "c")
        return [await first, *(await f.gather(second, third) if second else [])]

    assert dida_client.call(later, True) == ["a", "b", "c"]


def test_an_error_of_the_storage_keeps_its_type(dida_client):
    @dida.operator
    def look(ctx: dida.Context):
        return ctx.state.get("missing", object)

    @dida.flow
    async def catching(flow):
        try:
            await flow.call(look)
        except dida.StepFailed as failed:
            return [failed.type_name, failed.message]

    assert dida_client.call(catching) == ["NoSuchRecord", "no-such-record: missing"]


@pytest.mark.parametrize("foreign", [lambda: asyncio.sleep(1), lambda: anyio.sleep(1), lambda: asyncio.Event().wait()])
@pytest.mark.parametrize("gathered", [False, True])
def test_catching_exceptions_does_not_hide_a_foreign_awaitable(dida_client, foreign, gathered):
    async def careful():
        with suppress(Exception):
            await foreign()

    @dida.flow
    async def wrong(flow):
        await (flow.gather(careful()) if gathered else careful())
        await flow.call(do, "after")

    line = careful.__code__.co_firstlineno + 2
    assert f"at test_flow_calls.py line {line}: use flow.sleep" in reason(dida_client.submit(wrong))
    assert not log(dida_client)


def test_asking_for_the_current_task_as_logging_does_is_harmless(dida_client):
    @dida.flow
    async def named(flow) -> str:
        return asyncio.current_task().get_name()

    run = dida_client.submit(named)
    assert run.value() == run.id
    with pytest.raises(RuntimeError):
        asyncio.get_running_loop()


def test_a_flows_source_is_parsed_under_the_lock_of_all_syntax_trees(monkeypatch):
    parse, held = ast.parse, []
    with monkeypatch.context() as patch:
        patch.setattr(ast, "parse", lambda text: held.append(AST_LOCK.locked()) or parse(text))
        forgotten_await(log, "log")
    assert held == [True]


def close_later(*ignored):
    """What HTTP clients do when they are collected, and some log handlers."""
    with suppress(RuntimeError):
        asyncio.get_running_loop().call_soon(print)


class Forgotten:
    def __del__(self):
        close_later()


class Shipping(logging.Handler):
    emit = close_later


@pytest.mark.parametrize(
    "bystander",
    [
        Forgotten,
        lambda: weakref.finalize(set(), close_later),
        lambda: Shipping().handle(logging.makeLogRecord({})),
        lambda: hasattr(asyncio.current_task(), "__wrapped__"),
    ],
    ids=["finalizer", "weakref", "log handler", "introspection"],
)
def test_code_that_only_shares_the_thread_of_a_flow_may_look_for_a_loop(dida_client, bystander):
    """The garbage collector runs the finalizers of any operator's objects in whichever thread triggers it."""

    @dida.flow
    async def innocent(flow) -> str:
        bystander()
        return "done"

    assert dida_client.call(innocent) == "done"
