"""Which calls the default executor of the shared loop makes while it is full."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from threading import Event, Lock, Thread, get_ident

import pytest
import pytest_twisted

from dida.protocols.wire.chains import Ended
from dida.worker.runner import loops
from dida.worker.runner.executor import STALL_SECONDS, Caller, SharedExecutor, current_caller, not_at_work
from tests.support.fakes import until
from tests.worker.support.loops import put
from tests.worker.support.node import stage as stage


@pytest.fixture
def released():
    event = Event()
    yield event
    event.set()


def test_a_call_that_is_cancelled_while_it_waits_is_never_made_and_holds_up_no_other(released):
    made = []
    with SharedExecutor(size=1) as executor:
        executor.submit(released.wait)
        cancelled, later = (executor.submit(made.append, name) for name in ("cancelled", "later"))
        cancelled.cancel()
        released.set()
    assert (made, later.done()) == (["later"], True)


@pytest_twisted.ensureDeferred
async def test_a_task_gets_a_thread_while_another_has_filled_the_executor(stage, monkeypatch, released):
    executor = SharedExecutor(size=1)
    monkeypatch.setattr(loops, "SharedExecutor", lambda: executor)
    monkeypatch.setattr("sys.released", released, raising=False)
    put(
        stage,
        Fills="import sys; asyncio.get_running_loop().run_in_executor(None, sys.released.wait); return ''",
        Asks="import sys; asyncio.get_running_loop().run_in_executor(None, sys.released.set); return ''",
    )
    assert isinstance(await stage.outcome(stage.request("Fills@w1", "Asks@w1")), Ended)
    assert released.wait(30)


@pytest_twisted.ensureDeferred
async def test_a_run_gets_a_thread_while_those_that_wait_for_its_lock_have_filled_the_executor(stage, monkeypatch):
    executor, lock = SharedExecutor(size=1), Lock()
    monkeypatch.setattr(loops, "SharedExecutor", lambda: executor)
    monkeypatch.setattr("sys.lock", lock, raising=False)
    monkeypatch.setattr("sys.may_go_on", False, raising=False)
    body = """import sys
        assert await asyncio.to_thread(sys.lock.acquire, timeout=20)
        while not sys.may_go_on:
            await asyncio.sleep(0.01)
        await asyncio.to_thread(sys.lock.release)
        return ''"""
    put(stage, Locks=body)
    await stage.send(stage.request("Locks@w1"))
    await until(lambda: lock.locked() and not executor.calls)
    await stage.send(stage.request("Locks@w1"))
    await until(lambda: executor.calls)

    monkeypatch.setattr("sys.may_go_on", True)
    await until(lambda: len(stage.told.ended) == 2)
    assert not lock.locked()


@pytest.fixture
def frozen_executor(monkeypatch):
    """An executor with one thread, whose clock stays at zero."""
    monkeypatch.setattr("dida.worker.runner.executor.monotonic", lambda: 0.0)
    return SharedExecutor(size=1)


def submit_for(caller, executor, function):
    context = copy_context()
    context.run(current_caller.set, caller)
    return context.run(executor.submit, function)


def test_slow_calls_get_spare_threads_ever_more_rarely_and_the_oldest_run_first(frozen_executor, released):
    callers = [Caller("slow", began, has_called=True) for began in (0, 3, 2, 1)]
    for caller in callers * 2:
        submit_for(caller, frozen_executor, released.wait)

    for stalls, running in [(0.9, [1, 0, 0, 0]), (1, [1, 0, 0, 1]), (4.9, [1, 0, 0, 1]), (5, [1, 0, 1, 1])]:
        frozen_executor.relieve_stalls(stalls * STALL_SECONDS)
        assert [caller.running for caller in callers] == running


def test_the_first_call_of_a_run_waits_however_slow_the_others_are(frozen_executor, released):
    callers = [Caller("slow"), Caller("slow")]
    for caller in callers:
        submit_for(caller, frozen_executor, released.wait)
    frozen_executor.relieve_stalls(3600)
    assert [caller.running for caller in callers] == [1, 0]


def test_a_run_keeps_its_spare_thread_for_one_call_at_a_time(frozen_executor, released):
    holder = Caller("locks", has_called=True)
    submit_for(Caller("locks"), frozen_executor, released.wait)
    first = submit_for(holder, frozen_executor, int)
    frozen_executor.relieve_stalls(STALL_SECONDS)
    assert first.result(30) == 0
    assert submit_for(holder, frozen_executor, int).result(30) == 0

    calls = [submit_for(holder, frozen_executor, released.wait) for _ in range(2)]
    assert holder.spare_call is calls[0]


def test_a_stall_counts_from_the_latest_call_of_the_task(monkeypatch, released):
    now = 0.0
    monkeypatch.setattr("dida.worker.runner.executor.monotonic", lambda: now)
    executor, waiter = SharedExecutor(size=1), Caller("busy", has_called=True)
    submit_for(Caller("busy"), executor, int).result(30)

    now = 3600.0
    started = Event()
    submit_for(Caller("busy"), executor, lambda: started.set() or released.wait())
    assert started.wait(30)
    submit_for(waiter, executor, released.wait)
    for stalls, running in [(0.9, 0), (1.1, 1)]:
        executor.relieve_stalls(now + stalls * STALL_SECONDS)
        assert waiter.running == running


def test_a_task_that_has_only_some_of_the_threads_gets_a_spare_one_no_sooner(monkeypatch, released):
    monkeypatch.setattr("dida.worker.runner.executor.monotonic", lambda: 0.0)
    executor, waiter = SharedExecutor(size=2), Caller("slow", has_called=True)
    for caller in (Caller("other"), Caller("slow"), waiter):
        submit_for(caller, executor, released.wait)
    for stalls, running in [(0.9, 0), (1, 1)]:
        executor.relieve_stalls(stalls * STALL_SECONDS)
        assert waiter.running == running


def test_a_stall_after_a_quiet_period_is_noticed_too(monkeypatch, released):
    watchers = []

    def watcher(**options):
        watchers.append(Thread(**options))
        return watchers[-1]

    monkeypatch.setattr("dida.worker.runner.executor.Thread", watcher)
    monkeypatch.setattr("dida.worker.runner.executor.STALL_SECONDS", 0.01)
    executor = SharedExecutor(size=1)
    submit_for(Caller("locks"), executor, released.wait)
    for _ in range(2):
        call = submit_for(Caller("locks", has_called=True), executor, int)
        watchers[-1].join(30)
        assert not watchers[-1].is_alive()
        assert call.result(20) == 0


def test_a_run_that_polls_in_its_spare_thread_hides_no_stall(frozen_executor, released, monkeypatch):
    poller, holder = (Caller("locks", began, has_called=True) for began in (0, 1))
    submit_for(Caller("locks"), frozen_executor, released.wait)
    poll = submit_for(poller, frozen_executor, int)
    submit_for(holder, frozen_executor, released.wait)
    frozen_executor.relieve_stalls(STALL_SECONDS)
    poll.result(30)
    frozen_executor.relieve_stalls(STALL_SECONDS)
    assert not holder.running

    monkeypatch.setattr("dida.worker.runner.executor.monotonic", lambda: 60.0)
    submit_for(poller, frozen_executor, int).result(30)
    frozen_executor.relieve_stalls(60.0)
    assert holder.running


def test_a_call_that_waits_for_a_run_leaves_room_for_that_runs_call():
    def parent():
        with not_at_work(), not_at_work():
            return executor.submit(lambda: "child").result(30)

    with SharedExecutor(size=1) as executor:
        assert executor.submit(parent).result(60) == "child"


def test_a_library_that_wraps_submit_sees_the_context_of_each_caller(monkeypatch, released):
    span, original = ContextVar("span"), ThreadPoolExecutor.submit

    def submit(executor, function, *args):
        return original(executor, copy_context().run, function, *args)

    monkeypatch.setattr(ThreadPoolExecutor, "submit", submit)
    with SharedExecutor(size=1) as executor:
        executor.submit(released.wait)
        calls = []
        for name in "ab":
            span.set(name)
            calls.append(executor.submit(lambda: (span.get(), get_ident())))
        released.set()
    spans, threads = zip(*(call.result() for call in calls), strict=True)
    assert (spans, len(set(threads))) == (("a", "b"), 1)


def test_a_caller_knows_how_long_its_calls_have_waited_for_a_thread(monkeypatch, released):
    now = 0.0
    monkeypatch.setattr("dida.worker.runner.executor.monotonic", lambda: now)
    executor, holder, waiter = SharedExecutor(size=1), Caller("slow"), Caller("slow")
    submit_for(holder, executor, released.wait)
    cancelled, made = submit_for(waiter, executor, int), submit_for(waiter, executor, int)
    now = 0.1
    cancelled.cancel()
    now = 0.3
    assert (holder.waited(), waiter.waited()) == (0.0, pytest.approx(0.3))
    released.set()
    made.result(30)
    now = 60.0
    assert waiter.waited() == pytest.approx(0.3)


@pytest_twisted.ensureDeferred
async def test_a_timeout_names_the_wait_for_a_thread_and_the_setting(stage):
    stage.workers["w1"].operators.local.loops.executor_threads = 1
    stage.put(
        "import asyncio, dida, time\n@dida.operator(timeout=1)\nasync def op() -> None:\n"
        "    await asyncio.gather(*(asyncio.to_thread(time.sleep, 0.5) for _ in range(100)))\n"
    )
    failed = await stage.outcome(stage.request("op@w1"))
    assert failed.reason.endswith("for a thread of asyncio's executor: raise executor-threads under [worker]")
