"""Atomic steps of flows on a real worker: popular records, and the keys of steps that run ahead."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dida
from dida.scheduler.ledger.replay.atomic import RAN_AHEAD
from tests.support.whole import Whole

OPERATORS = """
import asyncio
import time
import dida

@dida.operator(atomic=True)
async def take(ctx: dida.AsyncContext, log: str) -> None:
    with open(log, "a") as file:
        file.write(".")
    await ctx.state.update("sold", int, lambda sold: sold + 1, default=0)
    await asyncio.sleep(0.03)

@dida.operator(timeout=2)
def doomed(ctx, url: str) -> None:
    def body(tx):
        tx.update("stock", int, lambda stock: stock + 1, default=0)
        other.storage.write("stock", "0")

    with dida.connect(url) as other:
        ctx.storage.transact(body)

@dida.operator(atomic=True, timeout=1)
def add(ctx, key: str, amount: int, seconds: float) -> int:
    total = ctx.state.get(key, int, default=0)
    time.sleep(seconds)
    ctx.state.set(key, total + amount)
    return ctx.attempt

@dida.flow
async def adds(flow, key: str, amount: int, seconds: float) -> int:
    return await flow.call(add, key, amount, seconds)

@dida.operator(atomic=True)
def own_run(ctx, number: int) -> str:
    ctx.state.set("number", number)
    return ctx.run

@dida.flow
async def own_runs(flow) -> list[str]:
    return [await flow.call(own_run, number) for number in range(10)]
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    whole = Whole(tmp_path_factory.mktemp("contention"), code=OPERATORS)
    try:
        yield f"localhost:{whole.port}"
    finally:
        whole.end()


def test_steps_that_conflict_take_turns(url, tmp_path):
    """If they raced, each commit would make most of the others run again."""
    log = tmp_path / "tries"
    with dida.connect(url) as d:
        for run in [d.submit("take", str(log)) for _ in range(40)]:
            run.value()
        assert d.state.get("sold", int) == 40
    assert len(log.read_text()) <= 4 * 40


def test_workflows_wait_in_line_for_longer_than_their_timeout(url):
    with dida.connect(url) as d:
        runs = [d.submit("adds", "line", amount, 0.1) for amount in range(25)]
        assert [run.value() for run in runs] == [1] * 25
        assert d.state.get("line", int) == sum(range(25))


@pytest.mark.parametrize("operator", ["adds", "add"], ids=["workflows", "plain runs"])
def test_quick_newcomers_do_not_starve_a_slow_step(url, operator):
    def hurry():
        while not done.is_set():
            d.call(operator, operator, 1, 0.0)

    done = threading.Event()
    with dida.connect(url) as d, ThreadPoolExecutor(1) as pool:
        newcomers = pool.submit(hurry)
        try:
            assert d.submit("adds", operator, 1, 0.3).value() == 1
        finally:
            done.set()
        newcomers.result()


def test_a_timeout_names_its_conflicts(url):
    with dida.connect(url) as d, pytest.raises(dida.RunFailed, match=r"within 2.0 s.* conflicts?, last on 'stock'"):
        d.call("doomed", url)


def test_a_step_that_runs_ahead_sees_the_id_that_the_leader_records(url):
    """Its idempotency key is made of that id."""
    with dida.connect(url) as d:
        results = {id: d.find(id).result() for _ in range(3) for id in d.call("own_runs")}
    assert all(result.output == id for id, result in results.items())
    assert any(result.steps[0].why == RAN_AHEAD for result in results.values())
