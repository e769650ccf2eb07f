"""On real nodes, a task under a limit begins only when the cancelled or timed-out code before it has stopped."""

import pytest

from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

OPERATORS = """
import asyncio, os, time
import dida
from twisted.internet.task import deferLater

def note(file, text):
    with open(file, "a") as opened:
        opened.write(text + " ")

def work(file, is_first):
    note(file, "begins")
    while is_first and not os.path.exists(file + ".go"):
        time.sleep(0.02)
    note(file, "ends")

async def clean_up_slowly(file, is_first, sleep):
    note(file, "begins")
    try:
        await sleep(600 if is_first else 0)
    finally:
        while is_first and not os.path.exists(file + ".go"):
            await sleep(0.02)
        note(file, "ends")

@dida.task
def thread(file: str, is_first: bool) -> None:
    work(file, is_first)

@dida.task
async def on_asyncio(file: str, is_first: bool) -> None:
    await clean_up_slowly(file, is_first, asyncio.sleep)

@dida.task(loop="twisted")
async def on_reactor(file: str, is_first: bool) -> None:
    from twisted.internet import reactor
    await clean_up_slowly(file, is_first, lambda seconds: deferLater(reactor, seconds))

@dida.flow
async def workflow(flow: dida.Flow, file: str, is_first: bool) -> None:
    await flow.call(thread, file, is_first)

@dida.task(timeout=0.5, retries=1, backoff=0)
def retried(ctx: dida.Context, file: str) -> None:
    work(file, ctx.attempt == 1)

@dida.flow
async def silent(flow: dida.Flow) -> None:
    await flow.signal("never")

@dida.task
def waits(file: str, how: str, url: str = "") -> None:
    if how:
        run = dida.connect(url).submit(silent)
        note(file, "waits")
        {"value": run.value, "ask": lambda: run.ask("why", 1), "stream": lambda: list(run.stream())}[how]()
"""


@pytest.fixture(scope="module", params=["folder", "app"])
def d(request, tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("limits"), {"operators/limited.py": OPERATORS})
    worker = f"--modules limited --path {folder / 'operators'}" if request.param == "app" else ""
    with DurableSystem(folder, "s1 w1 sc1", worker=worker) as system, system.connect() as client:
        until("the worker has its operators", client.operators)
        client.set_queue("keyed", per_key=1)
        yield client


def let_it_stop(file):
    assert file.read_text() == "begins "
    file.with_suffix(".go").touch()


@pytest.mark.parametrize("task", ["thread", "on_asyncio", "on_reactor", "workflow"])
def test_the_next_run_of_a_key_waits_for_the_cancelled_code(d, tmp_path, task):
    file, keyed = tmp_path / "notes", d.options(queue="keyed", queue_key=task)
    old = keyed.submit(task, {"file": str(file), "is_first": True})
    until("it has begun", file.exists)
    old.cancel()
    new = keyed.submit(task, {"file": str(file), "is_first": False})

    def waiting_for():
        run = old.children()["children"][0] if task == "workflow" else old.status()
        return run.get("waiting_for")

    until("it says why it waits", lambda: waiting_for() == "its cancelled attempt to stop on w1")
    let_it_stop(file)
    new.value(30)
    assert (file.read_text(), old.status().phase) == ("begins ends begins ends ", "cancelled")


@pytest.mark.parametrize("how", ["value", "ask", "stream"])
def test_a_cancellation_ends_a_tasks_wait_for_another_run(d, tmp_path, how):
    file, keyed = tmp_path / "notes", d.options(queue="keyed", queue_key=how)
    old = keyed.submit("waits", {"file": str(file), "how": how, "url": str(d._talk.nodes.schedulers[0])})
    until("it waits", file.exists)
    old.cancel()
    keyed.submit("waits", {"file": str(file), "how": ""}).value(25)


def test_a_retry_waits_for_the_attempt_that_has_timed_out(d, tmp_path):
    file = tmp_path / "notes"
    run = d.options(unique="retried").submit("retried", str(file))
    until("it says why it waits", lambda: run.status().waiting_for == "its timed-out attempt to stop on w1")
    let_it_stop(file)
    run.value(30)
    assert file.read_text() == "begins ends begins ends "
