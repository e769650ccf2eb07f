"""A running attempt says where it is, in a shared runner, in a pool's process and in the worker's own folder."""

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.process.deadlines import Deadlines
from dida.worker.hosts.pool import PoolProcess
from dida.worker.hosts.process import RunnerProcess
from tests.support.fakes import until
from tests.worker.runner import support
from tests.worker.support.node import Stage

OPERATORS = """
import asyncio, threading
import dida

entered, released = threading.Event(), threading.Event()

def block(secret):
    entered.set(), released.wait(30)

async def pause(secret):
    while not released.is_set():
        entered.set(), await asyncio.sleep(0.01)

@dida.operator
def thread() -> None:
    block("hunter" + "2")

@dida.operator
async def coroutine() -> None:
    await pause("hunter" + "2")

@dida.operator
async def gathers() -> None:
    await asyncio.gather(pause("hunter" + "2"))

@dida.operator
async def blocks_loop() -> None:
    block("hunter" + "2")
"""


@pytest.fixture(params=[RunnerProcess, PoolProcess])
def joined(request, tmp_path, monkeypatch):
    monkeypatch.setattr(support, "OPERATORS", OPERATORS)
    joined = support.Joined(request.param, tmp_path)
    names = joined.code.find("thread").function.__globals__
    joined.entered, joined.released = names["entered"], names["released"]
    yield joined
    joined.released.set()
    joined.stop()


@pytest.mark.parametrize(
    ("name", "inner"), [("thread", "block"), ("coroutine", "pause"), ("gathers", "pause"), ("blocks_loop", "block")]
)
@pytest_twisted.ensureDeferred
async def test_a_stack_begins_at_the_task_and_has_no_values(joined, name, inner):
    attempt = joined.execute(name)
    await until(joined.entered.is_set)
    stack = await joined.connection.stack(Deadlines(Clock()), 1)
    joined.released.set()
    await attempt
    assert stack.splitlines()[0].endswith(f"in {name}")
    assert f"in {inner}\n" in stack and "hunter2" not in stack


@pytest_twisted.ensureDeferred
async def test_a_runner_that_does_not_answer_is_reported(joined):
    from dida.worker.server.stacks import TIMEOUT, report_stacks

    attempt = joined.execute("thread")
    await until(joined.entered.is_set)
    joined.runner.on_message, on_message = lambda message: None, joined.runner.on_message
    clock, connection = Clock(), joined.connection
    asked = Deferred.fromCoroutine(report_stacks(clock, [connection], connection.request.meta.run))
    clock.advance(TIMEOUT + 1)
    joined.runner.on_message = on_message
    joined.released.set()
    await attempt
    assert "does not answer" in (await asked).object["stacks"][0]["problem"]


@pytest.mark.parametrize(
    ("options", "kind", "line"),
    [
        ("", "def", "time.sleep(2)"),
        ("", "async def", "await asyncio.sleep(30)"),
        ("loop='twisted'", "async def", "await Deferred()"),
        pytest.param("isolation='process'", "def", "time.sleep(30)", marks=pytest.mark.system),
    ],
)
@pytest_twisted.ensureDeferred
async def test_the_traceback_of_a_timeout_is_the_stack(tmp_path, options, kind, line):
    stage = Stage(tmp_path)
    stage.start("w1")
    stage.put(
        "import asyncio, time, dida\nfrom twisted.internet.defer import Deferred\n"
        f"@dida.operator(timeout=0.5, retries=0, {options})\n{kind} hangs(text: str):\n    {line}\n"
    )
    try:
        failed = await stage.outcome(stage.request("hangs@w1"))
    finally:
        stage.close()
    assert f"in hangs\n    {line}\n" in failed.traceback
    assert failed.traceback.splitlines()[-1].startswith("TimeoutError: did not return")


@pytest_twisted.ensureDeferred
async def test_a_worker_reports_only_the_run_that_was_asked_for(joined):
    from dida.worker.server.stacks import report_stacks

    attempt = joined.execute("thread")
    await until(joined.entered.is_set)
    own = await report_stacks(Clock(), [joined.connection], joined.connection.request.meta.run)
    other = await report_stacks(Clock(), [joined.connection], "another-run")
    joined.released.set()
    await attempt
    assert "in block\n" in own.object["stacks"][0]["stack"]
    assert other.object["stacks"] == []
