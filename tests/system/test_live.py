"""Live runs on real processes, across failovers and deployments. `make chaos SCENARIO=flows` runs the large size."""

from itertools import accumulate

import pytest

from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem, despite_outages

pytestmark = pytest.mark.system
TASKS = """
import os, time
import dida

@dida.operator(atomic=True)
def acquire(ctx, name: str) -> None:
    if ctx.state.update(name, int, lambda free: free - 1) < 0:
        raise dida.Wait

@dida.operator(atomic=True)
def release(ctx, name: str) -> None:
    ctx.state.update(name, int, lambda free: free + 1)

@dida.operator
def now(number: int) -> float:
    return time.monotonic()

@dida.flow
async def guest(flow, name: str) -> list[float]:
    await flow.call(acquire, name)
    times = [await flow.call(now, 0), await flow.call(now, 1)]
    await flow.call(release, name)
    return times

@dida.operator(timeout=120)
def counts(ctx, file: str) -> None:
    for number in range(100_000):
        ctx.emit(number)
        if os.path.exists(file):
            return ctx.emit("end")
        time.sleep(0.005)

@dida.operator
def flood(ctx) -> None:
    for number in range(200_000):
        ctx.emit("x" * 100)
    ctx.emit("end")
"""
ORDER = """
import dida

@dida.operator
def price(number: int) -> int:
    return number * {factor}

@dida.operator
def {refund}() -> None:
    pass

@dida.flow
async def order(flow, mode: str) -> list[int]:
    if mode == "owes":
        flow.on_failure("refund")
    totals = [await flow.call(price, {first})]
    await flow.signal("go")
    {patch}
    return totals
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("live"), {"tasks.py": TASKS})
    with DurableSystem(folder, "s1 w1 w2 sc1 sc2", worker="--modules tasks") as made:
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        until("the workers have their operators", lambda: despite_outages(client.operators))
        yield client


@pytest.mark.release
@pytest.mark.parametrize("guests", [60, pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(600)])])
def test_a_semaphore_holds_across_a_failover(system, d, guests):
    d.state.set(name := f"free/{guests}", 0)
    runs = [d.submit("guest", name) for _ in range(guests)]
    until("all wait", lambda: len(d.runs(operator="acquire", phase="waiting").runs) == guests, 120)
    d.state.set(name, 5)
    runs[guests // 4].value(120)
    system.crash("leader")
    spans = [despite_outages(lambda run=run: run.value(300)) for run in runs]
    changes = sorted((time, change) for span in spans for time, change in zip(span, (1, -1), strict=True))
    assert max(accumulate(change for _, change in changes)) <= 5
    assert d.state.get(name, object) == 5


def test_a_stream_misses_nothing_when_the_leader_dies(system, d, tmp_path):
    run, items = d.options(durable=True).submit("counts", str(stop := tmp_path / "stop")), []
    for item in run.stream(timeout=60):
        items.append(item)
        if len(items) == 20:
            system.crash("leader")
            stop.touch()
    assert [item.offset for item in items] == list(range(1, len(items) + 1))
    void = [item for item in items if item.kind == "superseded"]
    values = [item.value for item in items if item.kind == "item" and not any(it.supersedes(item) for it in void)]
    assert values == [*range(len(values) - 1), "end"]


def test_a_log_says_that_a_restarted_worker_has_lost_its_lines(system, d):
    run = d.options(durable=True).submit("now", 0)
    system.crash(worker := run.result().steps[0].worker)
    until("it is back", lambda: all(each.reachable for each in d.workers()))
    assert [(line.level, line.worker) for line in run.logs()] == [("GAP", worker)]


def test_a_flood_becomes_gaps_and_holds_up_no_other_run(d):
    run = d.options(durable=True).submit("flood")
    assert d.options(durable=True).call("now", 0)
    run.value(120)
    items = list(run.stream())
    assert (items[-1].value, {item.kind for item in items}) == ("end", {"item", "gap"})


def test_a_flow_that_has_waited_across_a_deploy_is_upgraded(d, tmp_path):
    def deploy(name, **parts):
        d.deploy(write(tmp_path / name, {"orders.py": ORDER.format(**parts)}))

    deploy("old", factor=10, refund="refund", first="1", patch="")
    runs = {mode: d.submit("order", mode) for mode in ("plain", "differs", "owes")}
    until("all wait", lambda: all(run.status().get("signals") for run in runs.values()))
    patch = 'totals += [await flow.call(price, 3)] if flow.patched("tax") else []'
    deploy("new", factor=100, refund="other", first='2 if mode == "differs" else 1', patch=patch)
    tried = {each.run: each for each in d.upgrade(all=True, dry_run=True)}
    assert [tried[run.id].upgraded for run in runs.values()] == [True, False, False]
    assert (
        "the history has a call of price(1), but the code now has a call of price(2)"
        in tried[runs["differs"].id].reason
    )
    assert "no task refund, which the flow has registered as a compensation" in tried[runs["owes"].id].reason
    assert {each.run: each for each in d.upgrade(all=True)} == tried
    assert len(d.upgrade(all=True)) == 2
    for run in runs.values():
        run.signal("go")
    assert [run.value(60) for run in runs.values()] == [[10, 300], [10], [10]]
    d.clear_deployment()
