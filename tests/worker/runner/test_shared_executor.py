"""Which calls the default executor of the shared loop makes while it is full."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from threading import Event, get_ident

import pytest
import pytest_twisted

from dida.protocols.wire.chains import Ended
from dida.worker.runner import loops
from dida.worker.runner.executor import SharedExecutor, not_at_work
from tests.worker.test_loops import put
from tests.worker.test_node import stage as stage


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
