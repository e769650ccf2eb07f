"""A task that holds what others in its runner need is named, unless they can do without it."""

import asyncio
import sys
from contextvars import Context
from threading import Event, Thread
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import pytest_twisted
from twisted.internet.task import Clock

import dida
from dida.functions.origin import current_run
from dida.protocols.wire.deployments import Manifest
from dida.worker.hosts import shared, silences
from dida.worker.hosts.process import RunnerProcess
from dida.worker.runner import holdups, loops
from dida.worker.runner import messages as m
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.executor import Caller, SharedExecutor, current_caller
from dida.worker.server.execution import Operators
from tests.support.fakes import until


@pytest.fixture
def released():
    event = Event()
    yield event
    event.set()


def attempt(run, thread=None, task=None):
    start = SimpleNamespace(name="job", meta=SimpleNamespace(run=run))
    return SimpleNamespace(start=start, thread=thread, programs=SimpleNamespace(main_task=task))


def in_run(run, call, *arguments):
    context = Context()
    context.run(current_run.set, run)
    return context.run(call, *arguments)


def in_threads(call, *runs):
    threads = {run: Thread(target=in_run, args=(run, call), daemon=True) for run in runs}
    for thread in threads.values():
        thread.start()
    return [attempt(run, thread.ident) for run, thread in threads.items()]


def lasting(attempts, loop=None):
    watch = holdups.Holdups()
    assert not watch.look(attempts, loop, 0)
    return " ".join(watch.look(attempts, loop, holdups.LONG_HOLD_SECONDS))


@pytest_twisted.ensureDeferred
async def test_a_resource_that_is_never_made(released):
    @dida.resource
    def model():
        released.wait()

    attempts = in_threads(model, "r1", "r2")
    await until(lambda: lasting(attempts))
    assert all(word in lasting(attempts) for word in ("resource model", "r1", "r2"))
    released.set()
    await until(lambda: not lasting(attempts))


@pytest_twisted.ensureDeferred
async def test_an_import_that_never_ends(released, tmp_path, monkeypatch):
    (tmp_path / "never_imported.py").write_text("import sys\nsys.released.wait()")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "released", released, raising=False)
    attempts = in_threads(lambda: __import__("never_imported"), "r1", "r2")
    await until(lambda: "import of never_imported" in lasting(attempts))
    # The import's lock is taken before the module's code runs, which needs the patches.
    released.set()
    threads = {each.thread for each in attempts}
    await until(lambda: threads.isdisjoint(sys._current_frames()))
    del sys.modules["never_imported"]


@pytest.fixture
def loop():
    made = loops.loop_in_thread()
    yield made
    made.stop()


async def on_loop(loop, *bodies):
    attempts = []

    async def main(body):
        attempts.append(attempt(f"r{len(attempts) + 1}", task=asyncio.current_task()))
        await body()

    futures = [asyncio.run_coroutine_threadsafe(main(body), loop.asyncio) for body in bodies]
    await until(lambda: len(attempts) == len(bodies))
    return attempts, lambda: all(each.done() for each in futures)


@pytest_twisted.ensureDeferred
async def test_a_blocked_loop(loop, released):
    async def blocks():
        released.wait()

    attempts, have_ended = await on_loop(loop, lambda: asyncio.to_thread(released.wait), blocks)
    loop.running = 2
    assert "run r2 (job) blocks the asyncio loop" in lasting(attempts, loop)
    released.set()
    await until(have_ended)


@pytest_twisted.ensureDeferred
async def test_the_single_thread_of_asgiref(loop, released):
    wait = pytest.importorskip("asgiref.sync").sync_to_async(released.wait)
    attempts, have_ended = await on_loop(loop, wait, wait)
    await until(lambda: "sync_to_async" in lasting(attempts, loop))
    assert "r1" in lasting(attempts, loop)
    released.set()
    await until(have_ended)


def in_task(task, run, call, *arguments):
    context = Context()
    context.run(current_caller.set, Caller(task))
    context.run(current_run.set, run)
    return context.run(call, *arguments)


def test_each_task_gets_a_thread_of_a_full_executor_and_further_waits_are_named(loop, released):
    executor = SharedExecutor(size=1)
    loop.asyncio.set_default_executor(executor)
    entered = Event()
    in_task("slow", "r1", executor.submit, lambda: (entered.set(), released.wait()))
    entered.wait()
    for _ in range(3):
        in_task("slow", "r1", executor.submit, released.wait)
    quick = [in_task("quick", f"q{number}", executor.submit, int) for number in range(100)]
    assert [each.result(30) for each in quick] == [0] * 100
    assert not lasting([], loop)

    in_task("slow", "r3", executor.submit, released.wait)
    assert "executor has been filled by run r1" in lasting([], loop)


def test_spare_threads_do_not_hide_that_the_usual_ones_stay_blocked(loop, released):
    loop.asyncio.set_default_executor(executor := SharedExecutor(size=1))
    watch, entered = holdups.Holdups(), Event()
    in_task("slow", "r1", executor.submit, lambda: (entered.set(), released.wait()))
    entered.wait()
    in_task("slow", "r2", executor.submit, released.wait)
    assert not watch.look([], loop, 0.0)

    entered.clear()
    in_task("other", "r3", executor.submit, lambda: (entered.set(), released.wait()))
    entered.wait()
    assert "raise executor-threads under [worker] from 1" in watch.look([], loop, holdups.LONG_HOLD_SECONDS)[0]


def test_a_spare_thread_that_comes_free_does_not_restart_the_clock(loop, released):
    loop.asyncio.set_default_executor(executor := SharedExecutor(size=1))
    watch, entered = holdups.Holdups(), Event()
    in_task("slow", "r1", executor.submit, lambda: (entered.set(), released.wait()))
    entered.wait()
    in_task("slow", "r2", executor.submit, released.wait)
    assert not watch.look([], loop, 0.0)

    for run in ("r3", "r4"):  # the second call starts only when the first one's thread counts as free
        in_task("quick", run, executor.submit, int).result(30)
    assert "raise executor-threads" in " ".join(watch.look([], loop, holdups.LONG_HOLD_SECONDS))


def test_a_usual_thread_that_comes_free_restarts_the_clock(loop, released):
    loop.asyncio.set_default_executor(executor := SharedExecutor(size=1))
    watch, first, second = holdups.Holdups(), Event(), Event()
    in_task("slow", "r1", executor.submit, first.wait)
    in_task("slow", "r2", executor.submit, lambda: (second.set(), released.wait()))
    in_task("slow", "r3", executor.submit, released.wait)
    assert not watch.look([], loop, 0.0)
    first.set()
    second.wait()
    assert not [text for text in watch.look([], loop, holdups.LONG_HOLD_SECONDS) if "executor" in text]


@pytest_twisted.ensureDeferred
async def test_the_runs_of_one_task_share_the_size_of_the_executor(loop, released):
    loop.asyncio.set_default_executor(executor := SharedExecutor(size=2))
    _, have_ended = await on_loop(loop, *[lambda: asyncio.to_thread(released.wait)] * 6)
    await until(lambda: len(executor.calls) == 6 and sum(call.running() for call in executor.calls) >= 2)
    assert executor._running == 2
    released.set()
    await until(have_ended)


def test_a_silent_runner_names_its_runs_if_it_has_several():
    clock = Clock()
    runner = RunnerProcess(clock, m.Launch(CodeSource("."), None, 0.0, 0), lambda runner: None, print)
    runner.on_message(m.Loaded(0, Manifest()))
    clock.advance(60)
    for id in (1, 2):
        assert not runner.holdups()
        request = SimpleNamespace(place=(f"r{id}", 0), assignment=SimpleNamespace(operator="job"))
        runner.steps[id] = SimpleNamespace(request=request, interruption=None)
    assert "runs r1 (job), r2 (job)" in runner.holdups()[0]


class StuckRunner:
    pid, used, busy, steps = 7, 0.0, True, ()

    def __init__(self, run, retired=False):
        self.retired = retired
        self.runs = lambda: [run]
        self.is_stuck = lambda: True


@pytest.fixture
def runners(tmp_path):
    clock = Clock()
    clock.advance(holdups.LONG_HOLD_SECONDS)
    operators = Operators(clock, OperatorFolder(str(tmp_path)), 1, None)
    yield shared.Runners(operators.runner_settings, CodeSource(str(tmp_path)))
    operators.stop()


def test_the_runs_that_keep_a_stuck_runner_from_being_replaced(runners):
    runners._shared = StuckRunner("r9")
    assert not runners.holdups()
    runners._all = [StuckRunner(f"r{number}", retired=True) for number in range(shared.MAX_RETIRED_RUNNERS)]
    assert "wait for runs r0, r1, r2, r3" in runners.holdups()[0]


def test_the_runs_that_fill_the_runners_for_lost_tasks(runners):
    runners._alone = {StuckRunner(f"r{number}"): True for number in range(shared.MAX_SINGLE_STEP_RUNNERS)}
    assert not runners.holdups()
    runners._waiting_alone[object()] = None
    assert "runs r0, r1" in runners.holdups()[0]


def fall_silent(runners, has_green_threads=False):
    runner = RunnerProcess(Clock(), m.Launch(CodeSource("."), None, 0.0, 0), lambda runner: None, print)
    runner.on_message(m.Loaded(0, Manifest(), has_green_threads=has_green_threads))
    runner.is_blocked = lambda: True
    runners._shared = runner
    runners._review(runner)
    runners._review(runner)


def test_runners_that_stop_answering_again_and_again_are_reported_for_a_while(runners):
    for _ in range(silences.REPLACEMENTS_TO_REPORT):
        assert not runners.holdups()
        fall_silent(runners)
    assert "again and again" in runners.holdups()[0]
    runners._reactor.advance(silences.REPORT_WINDOW_SECONDS)
    assert not runners.holdups()


@pytest_twisted.ensureDeferred
async def test_a_silence_counts_also_if_a_timeout_is_the_first_to_notice_it(runners):
    for _ in range(silences.REPLACEMENTS_TO_REPORT):
        runner = Mock(retired=False, has_green_threads=False, steps=["r1", "r2"], is_silent=lambda *seconds: True)
        await runners._too_late(runner, Mock(budget=Mock(runners_lost=0)), Mock(begun=True), 1.0)
        assert runner.retired
    assert "again and again" in " ".join(runners.holdups())


def test_gevent_is_named_at_the_first_silence_until_the_code_is_replaced(runners):
    fall_silent(runners, has_green_threads=True)
    assert "patch_all(thread=False)" in runners.holdups()[0]
    runners.close()
    assert not runners.holdups()


def test_a_runner_stays_while_a_task_blocks_its_loop_within_its_timeout(runners):
    """A second runner could not import an application that opens a port, and would load its models again."""
    runner = RunnerProcess(Clock(), m.Launch(CodeSource("."), None, 0.0, 0), lambda runner: None, print)
    runner.on_message(m.Loaded(0, Manifest()))
    runner.on_message(m.Beat(0, stuck=False, is_loop_blocked=True))
    runners._shared = runner
    runners._review(runner)
    assert not runner.retired
