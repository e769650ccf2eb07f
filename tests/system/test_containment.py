"""What a step does to its runner affects neither the worker nor, in the end, the other steps."""

import pytest

import dida
from tests.support.apps import System, is_alive, runners, write
from tools.harness.nodes import until

pytestmark = pytest.mark.system

TASKS = """
import asyncio, ctypes, os, signal, time
from pathlib import Path
import dida

@dida.operator
def segfault() -> None:
    ctypes.string_at(0)

@dida.operator
async def killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)

@dida.operator(timeout=60)
def hold(ctx, gate: str) -> int:
    count = ctx.state.update(gate, int, lambda n: n + 1, default=0)
    Path(gate + ".held").touch()
    while not os.path.exists(gate):
        time.sleep(0.01)
    return count

@dida.operator(timeout=60)
async def hold_async(ctx, gate: str) -> int:
    count = await ctx.state.update(gate, int, lambda n: n + 1, default=0)
    Path(gate + ".held").touch()
    while not os.path.exists(gate):
        await asyncio.sleep(0.01)
    return count

@dida.operator(timeout=0.2)
def stuck() -> None:
    time.sleep(999)

@dida.operator(timeout=0.2)
async def blocks_its_loop() -> None:
    time.sleep(999)

@dida.operator(timeout=2)
def holds_the_gil() -> None:
    Path("gil").touch()
    ctypes.PyDLL(None).sleep(999)

@dida.operator(timeout=7)
def holds_it_alone() -> None:
    with open("attempts", "a") as file:
        file.write("x")
    ctypes.PyDLL(None).sleep(999)

@dida.operator(timeout=2)
def pid() -> int:
    return os.getpid()

@dida.flow
async def crashes(flow) -> None:
    await flow.call(pid)
    ctypes.string_at(0)

@dida.flow
async def waits(flow) -> int:
    return await flow.signal("go", int)
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with System(write(tmp_path_factory.mktemp("contained"), {"tasks.py": TASKS})) as made:
        made.worker("--modules", "tasks")
        yield made
        assert made.workers[0].process.poll() is None
        assert "is lost" not in made.scheduler.output


@pytest.fixture
def d(system):
    with system.connect() as client:
        yield client


def held(client, name, gate):
    run = client.submit(name, str(gate))
    until("it is held", gate.with_suffix(".held").exists)
    return run


@pytest.mark.parametrize(("name", "how"), [("segfault", r"\(SIGSEGV\) at tasks.py line 8"), ("killed", r"\(SIGKILL")])
def test_a_crash_fails_only_its_own_run(d, tmp_path, name, how):
    flow = d.submit("waits")
    runs = [held(d, "hold", tmp_path / "a"), held(d.options(durable=True), "hold_async", tmp_path / "b")]
    with pytest.raises(dida.RunFailed, match=f"{name} .* ended its process {how}"):
        d.call(name)
    for gate in "ab":
        (tmp_path / gate).touch()
    flow.signal("go", 1)
    assert [run.value() for run in (*runs, flow)] == [1, 1, 1]


@pytest.mark.long
def test_ten_segfaults_under_load(d):
    bad, good = [], []
    for _ in range(10):
        bad.append(d.submit("segfault"))
        good += [d.submit("pid") for _ in range(5)]
    assert {run.outcome().state for run in good} == {"done"}
    assert all("SIGSEGV" in run.outcome().reason for run in bad)


def test_a_flow_that_crashes_its_runner_is_parked(d):
    run = d.submit("crashes")
    until("it is parked", lambda: run.status().phase == "parked")
    assert "SIGSEGV" in run.status().waiting_for


@pytest.mark.parametrize("name", ["stuck", "blocks_its_loop"])
def test_a_runner_with_a_stuck_thread_is_replaced_once_its_other_steps_end(system, d, tmp_path, name):
    first, run = d.call("pid"), held(d, "hold", tmp_path / "gate")
    with pytest.raises(dida.RunFailed, match="did not return within"):
        d.call(name)
    until("new steps go to another runner", lambda: d.call("pid") != first)
    assert is_alive(first)
    (tmp_path / "gate").touch()
    assert (run.value(), run.outcome().steps[0]["attempt"]) == (1, 1)
    until("it has ended", lambda: not is_alive(first))
    until("its thread no longer counts", lambda: not system.workers[0].status()["stuck_threads"])


@pytest.mark.long
def test_a_held_gil_fails_only_its_own_run(system, d):
    first, run = d.call("pid"), d.submit("holds_the_gil")
    until("it holds the GIL", (system.folder / "gil").exists)
    assert system.workers[0].ask("ping").startswith("ok")
    assert d.call("pid") != first
    assert "did not return within" in run.outcome().reason
    until("its runners have ended", lambda: first not in runners(system.workers[0]))


@pytest.mark.long
def test_a_step_that_holds_the_gil_with_no_other_beside_it_runs_once(system, d):
    assert "did not return within" in d.submit("holds_it_alone").outcome().reason
    assert (system.folder / "attempts").read_text() == "x"
