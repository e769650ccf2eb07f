"""The `async def` tasks of tests share an event loop, as those of a worker do."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from sqlalchemy.util import await_only, greenlet_spawn

import dida
from dida.testing import every_crash, local_client, run_chain

loops = []


@pytest.fixture(autouse=True)
def _forget_loops():
    loops.clear()


@dida.task
async def child(ctx: dida.AsyncContext) -> int:
    loops.append(asyncio.get_running_loop())
    await asyncio.to_thread(int)
    await ctx.state.set("child", 1)
    return 1


@dida.task
def blocking_child() -> int:
    return child.enqueue().value()


async def send_awaiting():
    return await (await child.aenqueue()).value()


async def send_blocking():
    return child.enqueue().value()


async def send_through_a_def_task():
    return blocking_child.enqueue().value()


async def send_in_executor():
    return await asyncio.get_running_loop().run_in_executor(None, lambda: child.enqueue().value())


SENDS = [send_awaiting, send_blocking, send_through_a_def_task, send_in_executor]


def test_the_loop_outlasts_a_test_as_a_modules_pool_does():
    for _ in range(2):
        with local_client():
            child.enqueue().value()
            child.enqueue().value()
    run_chain(child)
    list(every_crash(child, zombie=True))
    assert len(set(loops)) == 1


@pytest.mark.parametrize("send", SENDS)
def test_the_tasks_of_an_async_test_share_the_loop(dida_client, send):
    assert [asyncio.run(send()), asyncio.run(send())] == [1, 1]
    assert len(set(loops)) == 1


@pytest.mark.parametrize("sends", [*([each] for each in SENDS), SENDS * 5, [send_awaiting] * 40])
def test_a_task_shares_the_loop_with_those_that_it_sends_while_it_uses_the_storage(dida_client, sends):
    @dida.task
    async def parent(ctx: dida.AsyncContext) -> int:
        loops.append(asyncio.get_running_loop())
        sending = asyncio.gather(*(send() for send in sends))
        for number in range(20):
            await ctx.state.set("parent", number)
        return sum(await sending)

    assert parent.enqueue().value() == len(sends)
    assert len(set(loops)) == 1


def test_a_long_series_of_sends_does_not_exhaust_the_stack(dida_client):
    @dida.task
    async def count_down(left: int) -> None:
        loops.append(asyncio.get_running_loop())
        if left:
            count_down.enqueue(left - 1)

    count_down.enqueue(59).value()
    assert loops == loops[:1] * 60


def test_a_task_gets_another_loop_if_its_sender_blocks_the_shared_one(dida_client, monkeypatch):
    monkeypatch.setattr("dida.testing.loops.BLOCKED_AFTER_SECONDS", 0)

    @dida.task
    async def parent() -> int:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(copy_context().run, child.enqueue).result().value()

    assert parent.enqueue().value() == 1


def test_a_resource_and_its_background_task_last_for_one_test():
    events = []

    @dida.resource
    async def heartbeat():
        events.append("opened")
        yield asyncio.create_task(asyncio.Event().wait())
        events.append("closed")

    @dida.task
    async def is_beating() -> bool:
        return not (await heartbeat()).done()

    for _ in range(2):
        with local_client():
            assert is_beating.enqueue().value()
            assert is_beating.enqueue().value()
    assert events == ["opened", "closed"] * 2


def test_what_a_task_leaves_running_is_cancelled(dida_client):
    left = []

    @dida.task
    async def leave() -> None:
        left.append(asyncio.create_task(asyncio.Event().wait()))

    leave.enqueue().value()
    assert left[0].cancelled()


def test_concurrent_sends_of_a_task_run_one_after_the_other(dida_client, monkeypatch):
    monkeypatch.setattr("dida.testing.lendable_loop.MAX_PAUSE_SECONDS", 1000)
    events = []

    @dida.task
    async def work() -> None:
        events.append("began")
        await asyncio.sleep(0.01)
        events.append("ended")

    async def send(after):
        await asyncio.sleep(after)
        work.enqueue()

    @dida.task
    async def parent() -> None:
        await asyncio.gather(send(0), send(0), send(0.005))

    parent.enqueue().value()
    assert events == ["began", "ended"] * 3


def test_a_task_gets_a_lock_that_another_part_of_its_sender_holds(dida_client, monkeypatch):
    monkeypatch.setattr("dida.testing.lendable_loop.MAX_PAUSE_SECONDS", 0)
    lock = asyncio.Lock()

    @dida.task
    async def work() -> None:
        async with lock:
            await asyncio.sleep(0)

    async def send():
        work.enqueue().value()

    def hold_as_sqlalchemy_does():
        return greenlet_spawn(await_only, work())

    @dida.task
    async def parent() -> None:
        await asyncio.gather(hold_as_sqlalchemy_does(), send(), hold_as_sqlalchemy_does(), send())
        await asyncio.gather(*(begin() for begin in [hold_as_sqlalchemy_does, work.aenqueue] * 40))

    parent.enqueue().value()


IN_DJANGO = """
import asyncio, threading, dida, dida.testing
from asgiref.sync import async_to_sync, sync_to_async

loops, threads = set(), set()

@dida.task
async def count_down(left: int) -> None:
    loops.add(asyncio.get_running_loop())
    threads.add(await sync_to_async(threading.current_thread)())
    if left:
        await (await count_down.aenqueue(left - 1)).value()

async def async_test():
    loops.clear()
    await (await count_down.aenqueue(2)).value()
    assert loops == {asyncio.get_running_loop()}

for _ in range(2):
    with dida.testing.local_client():
        count_down.enqueue(2).value()
assert len(loops) == 1
with dida.testing.local_client():
    async_to_sync(async_test)()
assert threads == {threading.main_thread()}
"""


@pytest.mark.system
def test_in_a_django_project_tasks_share_a_loop_and_query_in_the_tests_thread(tmp_path):
    (tmp_path / "dida.toml").write_text('[app]\ndjango = "settings"\n')
    (tmp_path / "settings.py").write_text("")
    (tmp_path / "main.py").write_text(IN_DJANGO)
    subprocess.run([sys.executable, "main.py"], cwd=tmp_path, check=True, timeout=120)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_policy_knows_the_loop_of_a_task():
    @dida.task
    async def asks_policy() -> bool:
        return asyncio.get_event_loop_policy().get_event_loop() is asyncio.get_running_loop()

    with local_client():
        assert asks_policy.enqueue().value()


def test_a_task_can_set_its_default_executor():
    prepared = []

    @dida.task
    async def own_threads() -> None:
        executor = ThreadPoolExecutor(1, initializer=prepared.append, initargs=["thread"])
        asyncio.get_running_loop().set_default_executor(executor)
        await asyncio.to_thread(int)

    with local_client():
        own_threads.enqueue().value()
        assert child.enqueue().value() == 1
    assert prepared == ["thread"]
