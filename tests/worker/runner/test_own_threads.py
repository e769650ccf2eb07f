"""The threads of a task follow its rules while the attempt lasts, and get nothing of the application's context."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from multiprocessing.pool import ThreadPool
from queue import SimpleQueue
from threading import Event, Thread

import pytest

import dida
from dida.client.sending.task_options import current_options
from dida.functions.origin import current_run, waiting_for
from dida.testing import local_client
from dida.worker.hosts.connection import Connection

session = ContextVar("session", default=None)


@pytest.fixture
def client():
    with local_client() as client:
        yield client


@pytest.fixture
def shared_pool():
    with ThreadPoolExecutor(1) as pool:
        yield pool


def in_thread(call):
    results = SimpleQueue()
    Thread(target=lambda: results.put(call()), daemon=True).start()
    return results.get(timeout=30)


def in_executor(call):
    pool = ThreadPoolExecutor(1)
    try:
        return pool.submit(call).result(30)
    finally:
        pool.shutdown(wait=False)


def in_pool(call):
    with ThreadPool(1) as pool:
        return pool.apply_async(call).get(30)


def nested(call):
    return in_thread(lambda: in_executor(call))


@dida.task
def price(item: int) -> int:
    return item


@pytest.fixture
def reported(monkeypatch):
    """The messages with which attempts have named the runs that they wait for."""
    messages = []
    original = Connection._on_awaiting_run

    def keep(connection, message):
        if message.runs:
            messages.append((message, connection.request.place[0]))
        original(connection, message)

    monkeypatch.setattr(Connection, "_on_awaiting_run", keep)
    return messages


@pytest.mark.parametrize("elsewhere", [in_thread, in_executor, in_pool, nested])
def test_a_thread_sends_and_waits_for_its_task(client, reported, elsewhere):
    def work():
        run = price.enqueue(1)
        return [run.id, run.value(), session.get()]

    @dida.task
    def order() -> list:
        session.set("of the task")
        return elsewhere(work)

    run = order.enqueue()
    child, *results = run.value()
    assert results == [1, None]
    assert client.find(child).status()["sent_by"] == run.id
    assert next((message.is_assumed, step) for message, step in reported if child in message.runs) == (True, run.id)


def test_a_shared_pool_works_for_whoever_has_submitted(client, shared_pool):
    @dida.task
    def owner(ctx, inner: bool) -> list[bool]:
        own = shared_pool.submit(current_run.get).result() == ctx.run
        nobodys = Context().run(shared_pool.submit, current_run.get).result() == ""
        return [own, nobodys, *(owner.enqueue(False).value() if inner else [])]

    assert owner.enqueue(True).value() == [True] * 4


def test_a_thread_that_outlives_its_attempt_belongs_to_none(client):
    has_ended, seen = Event(), SimpleQueue()

    def linger():
        seen.put(current_run.get())
        has_ended.wait()
        seen.put(current_run.get())

    @dida.task
    def starts() -> str:
        Thread(target=linger).start()
        return seen.get(timeout=30)

    run = starts.enqueue()
    has_ended.set()
    assert (run.value(), seen.get(timeout=30)) == (run.id, "")


def test_a_wait_outside_of_any_task_is_assumed_for_those_that_run(client, reported):
    def wait():
        with waiting_for(["r7"], None):
            pass

    @dida.task
    def order() -> None:
        Context().run(wait)

    run = order.enqueue()
    assert [(message.runs, message.is_assumed, step) for message, step in reported] == [(("r7",), True, run.id)]


def test_a_thread_keeps_its_own_block_of_options_when_its_task_ends(client):
    entered, ended, seen = Event(), Event(), SimpleQueue()

    def send_later():
        with dida.task_options(queue_key="ann"):
            entered.set()
            ended.wait(30)
            seen.put(dict(current_options()))

    @dida.task
    def fires_and_forgets() -> None:
        Thread(target=send_later).start()
        entered.wait(30)

    client.call(fires_and_forgets)
    ended.set()
    assert seen.get(timeout=30) == {"queue_key": "ann"}


def test_run_is_an_ordinary_method_until_its_thread_starts(client):
    class Job(Thread):
        def run(self, answer=None):
            return answer

    @dida.task
    def calls_directly() -> int:
        return Job().run(answer=42)

    assert client.call(calls_directly) == 42


@pytest.mark.parametrize("delay", [0, 3600])
def test_in_a_test_a_background_thread_sends_once_its_task_has_ended(client, shared_pool, monkeypatch, delay):
    monkeypatch.setattr("dida.testing.lock.ADMIT_AFTER_SECONDS", 600)
    sends = []

    @dida.task
    def order() -> bool:
        sends.append(shared_pool.submit(lambda: price.options(delay=delay).enqueue(7).value()))
        time.sleep(0.3)  # the thread would send meanwhile
        return sends[0].done()

    assert order.enqueue().value() is False
    assert sends[0].result(30) == 7


def test_in_a_test_the_background_thread_of_a_coroutine_waits_too(client, shared_pool, monkeypatch):
    monkeypatch.setattr("dida.testing.lock.ADMIT_AFTER_SECONDS", 600)
    sends = []

    @dida.task
    async def order() -> bool:
        sends.append(shared_pool.submit(price.enqueue, 7))
        await asyncio.sleep(0.3)  # the thread would send meanwhile
        return sends[0].done()

    assert order.enqueue().value() is False
    assert sends[0].result(30).value() == 7


def test_in_a_test_a_thread_sends_at_once_if_its_task_waits_for_it(client, monkeypatch):
    monkeypatch.setattr("dida.testing.lock.ADMIT_AFTER_SECONDS", 600)

    @dida.task
    def order() -> int:
        return in_executor(lambda: price.enqueue(7).value())

    assert order.enqueue().value() == 7
