"""Steps without a timeout, and steps that ask for a later attempt, on real hosts and across a failover."""

import pytest

from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem, despite_outages

TASKS = """
import asyncio, math, os, time
import dida

def hold(ctx, folder):
    ctx.state.set(ctx.run, "begun")
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.05)
    return ctx.attempt

@dida.operator
def by_flag(ctx, folder: str) -> int:
    return hold(ctx, folder)

@dida.operator(timeout=math.inf, isolation="process")
def isolated(ctx, folder: str) -> int:
    ctx.state.set(ctx.run, "begun")
    time.sleep(4)
    return ctx.attempt

@dida.operator(timeout=math.inf)
async def on_loop(ctx, folder: str) -> int:
    await ctx.state.set(ctx.run, "begun")
    while not os.path.exists(f"{folder}/go"):
        await asyncio.sleep(0.05)
    return ctx.attempt

@dida.operator(isolation="pool")
def pooled(after: str) -> str:
    if after != "now":
        raise dida.Retry(after=after)
    return "done"

@dida.operator(timeout=10, isolation="process")
def comes_back(ctx, seconds: float) -> tuple[int, float]:
    ctx.state.update(f"count/{seconds:g}", int, lambda n: n + 1)
    if ctx.attempt == 1:
        raise dida.Retry(after=seconds)
    return ctx.attempt, time.time()
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("patient"), {"tasks.py": TASKS})
    worker = "--modules tasks --operator-timeout inf --processes 1"
    with DurableSystem(folder, "s1 w1 sc1 sc2", worker=worker, scheduler="--run-deadline 3") as made:
        yield made


@pytest.mark.parametrize("durable", [False, True])
def test_a_waiting_step_leaves_the_pool_to_others_and_can_be_cancelled(system, durable):
    with system.connect() as d:
        until("the worker has its operators", lambda: despite_outages(d.operators))
        run = d.options(durable=durable).submit("pooled", "1h")
        assert until("it waits", lambda: run.status().get("last_error")) == "raised dida.Retry to wait 3600 s"
        assert d.options(durable=durable).submit("pooled", "now").value(30) == "done"
        run.cancel()
        until("it is cancelled", lambda: run.status()["phase"] == "cancelled")


@pytest.mark.release
def test_they_outlast_the_default_deadline_and_the_leader(system, tmp_path):
    with system.connect() as d:
        until("the worker has its operators", lambda: despite_outages(d.operators))
        d.state.set("count/4", 0)
        d.state.set("count/15", 0)
        durable = d.options(durable=True)
        endless = [durable.submit(name, str(tmp_path)) for name in ("by_flag", "isolated", "on_loop")]
        waiting = durable.submit("comes_back", 15)
        assert d.call("comes_back", 4)[0] == 2
        until("all have begun", lambda: all(d.state.get(run.id, object, default=None) for run in endless))
        until("it waits in the ledger", lambda: waiting.status()["phase"] in ("waiting", "done"))
        system.crash("leader")
        attempt, time = despite_outages(lambda: waiting.value(120))
        assert attempt == 2
        assert time >= waiting.status()["start"] + 15
        (tmp_path / "go").touch()
        assert [run.value(60) for run in endless] == [1, 1, 1]
        assert [d.state.get("count/4", object), d.state.get("count/15", object)] == [1, 1]
