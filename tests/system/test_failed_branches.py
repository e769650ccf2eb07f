"""When one branch of a workflow fails, a thread of another that is running may finish, and its result is kept."""

import pytest

from tests.support.apps import write
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system

SHOP = """
import asyncio, time
from pathlib import Path
import dida

def note(folder, what):
    with open(Path(folder, "notes"), "a") as file:
        print(what, file=file)

def wait_for(folder, name):
    while not Path(folder, name).exists():
        time.sleep(0.02)

@dida.task(retries=0)
def fails(folder: str) -> None:
    wait_for(folder, "notes")
    if not Path(folder, "fixed").exists():
        raise ValueError("no such address")

@dida.task
def mail(folder: str) -> str:
    note(folder, "began")
    wait_for(folder, "go")
    return "whole"

@dida.task
def watchful(ctx: dida.Context, folder: str) -> str:
    return until_cancelled(ctx, folder)

def until_cancelled(ctx, folder):
    note(folder, "began")
    while not Path(folder, "fixed").exists():
        if ctx.cancelled:
            return "partial"
        time.sleep(0.02)
    return "whole"

@dida.task(atomic=True)
def atomic(ctx: dida.Context, folder: str) -> str:
    result = until_cancelled(ctx, folder)
    ctx.state.set(result, True)
    return result

@dida.task
def once(ctx: dida.Context, folder: str) -> str:
    return ctx.once("import", lambda: until_cancelled(ctx, folder))

@dida.task
async def coroutine(folder: str) -> str:
    note(folder, "began")
    while not Path(folder, "fixed").exists():
        await asyncio.sleep(0.02)
    return "whole"

@dida.task(isolation="pool")
def pooled(folder: str) -> str:
    note(folder, "began")
    wait_for(folder, "fixed")
    return "whole"

@dida.task
def unsend(folder: str) -> None:
    note(folder, "undone")

@dida.flow
async def child(flow: dida.Flow, folder: str) -> str:
    return (await flow.map(mail, [folder]))[0]

@dida.flow
async def both(flow: dida.Flow, folder: str, task: str, undo: bool = False, catches: bool = False) -> str:
    sibling = flow.options(undo=unsend if undo else None).call(task, folder)
    try:
        return (await flow.gather(sibling, flow.call(fails, folder)))[0]
    except dida.StepFailed:
        if not catches:
            raise
        return "caught"
"""


@pytest.fixture(scope="module")
def d(tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("branches") / "machine")
    write(
        machine.folder,
        {"shop.py": SHOP, "dida.toml": 'storage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["shop"]\n'},
    )
    try:
        machine(f"up --detach --ports {free_port()} --http {free_port()}")
        with machine.connect() as client:
            yield client
    finally:
        machine.power_off()


def start(d, tmp_path, task, **options):
    return d.options(durable=True).submit("both", folder=str(tmp_path), task=task, **options)


def notes(tmp_path):
    return (tmp_path / "notes").read_text().split()


def await_failure(run):
    until("the workflow waits for the other branch", lambda: run.status().phase == "compensating")


@pytest.mark.parametrize("task", ["mail", "child"])
def test_a_thread_finishes_and_a_retry_does_not_repeat_it(d, tmp_path, task):
    run = start(d, tmp_path, task)
    await_failure(run)
    (tmp_path / "go").touch()
    assert "no such address" in run.outcome(60).reason
    (tmp_path / "fixed").touch()
    assert (run.retry().value(60), notes(tmp_path)) == ("whole", ["began"])


@pytest.mark.parametrize("task", ["watchful", "atomic", "once", "coroutine", "pooled"])
def test_a_call_that_stops_early_is_cancelled_and_a_retry_repeats_it(d, tmp_path, task):
    run = start(d, tmp_path, task)
    assert "no such address" in run.outcome(60).reason
    assert run.children().children[0]["phase"] == "cancelled"
    (tmp_path / "fixed").touch()
    assert (run.retry().value(60), notes(tmp_path)) == ("whole", ["began", "began"])
    assert not d.state.get("partial", bool, default=False)


def test_a_partial_result_is_undone(d, tmp_path):
    start(d, tmp_path, "watchful", undo=True).outcome(60)
    assert notes(tmp_path) == ["began", "undone"]


def test_an_except_does_not_wait(d, tmp_path):
    assert start(d, tmp_path, "mail", catches=True).value(60) == "caught"
    (tmp_path / "go").touch()


@pytest.mark.parametrize("task", ["mail", "child"])
def test_a_cancellation_ends_the_wait(d, tmp_path, task):
    run = start(d, tmp_path, task)
    await_failure(run)
    run.cancel()
    assert "no such address" in run.outcome(60).reason
    (tmp_path / "go").touch()


def test_a_cancellation_still_waits_for_a_call_with_an_undo(d, tmp_path):
    run = start(d, tmp_path, "mail", undo=True)
    await_failure(run)
    run.cancel()
    (tmp_path / "go").touch()
    run.outcome(60)
    assert notes(tmp_path) == ["began", "undone"]
