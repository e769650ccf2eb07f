"""A deployment's fix reaches the tasks that are retrying, and its code stores nothing where that would be lost."""

import pytest

from tests.support.apps import write
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system

SHOP = """
import os, shutil, sqlite3
from pathlib import Path
import dida

HERE = Path(__file__).parent

@dida.task(retries=1000, backoff=1, max_backoff=1)
def pay(ctx: dida.Context, how: str) -> str:
    if how == "writes":
        ctx.state.set(ctx.run, VERSION)
    if how == "once":
        ctx.once("charge", lambda: VERSION)
    if how == "asks" and VERSION == "bad":
        raise dida.Retry(after=1)
    if VERSION == "bad":
        raise ValueError("a bug")
    return VERSION

@dida.flow
async def order(flow: dida.Flow, how: str = "plain") -> str:
    return await flow.call(pay, how)

@dida.task(retries=0)
def change(how: str, outside: str) -> str:
    {
        "write": lambda: (HERE / "new").write_text("x"),
        "rename": lambda: os.rename(HERE / "dida.toml", outside),
        "delete": lambda: (HERE / "shop.py").unlink(),
        "sqlite": lambda: sqlite3.connect(HERE / "shop.db"),
        "read": lambda: (shutil.copy(HERE / "shop.py", outside), sqlite3.connect(f"file:{__file__}?mode=ro", uri=True)),
    }[how]()
    return "done"
"""
SETTINGS = 'storage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["shop"]\n'


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("fixes") / "machine")
    write(machine.folder, {"shop.py": f"{SHOP}VERSION = 'good'\n", "dida.toml": SETTINGS})
    try:
        machine(f"up --detach --ports {free_port()} --http {free_port()}")
        machine("deploy")
        yield machine
    finally:
        machine.power_off()


@pytest.mark.parametrize("how", ["write", "rename", "delete", "sqlite", "read"])
def test_a_task_changes_nothing_beside_its_code(machine, tmp_path, how):
    with machine.connect() as d:
        outcome = d.submit("change", how, str(tmp_path / "copy")).outcome(60)
    assert outcome.state == "done" if how == "read" else "the deployment is a temporary copy" in outcome.reason


def test_a_rollback_reaches_the_retrying_tasks_that_have_done_nothing_yet(machine):
    tables = '[queues.mail]\nconcurrency = 2\n[schedules.nightly]\nevery = "1d"\noperators = ["order"]\n'
    write(machine.folder, {"shop.py": f"{SHOP}VERSION = 'bad'\n", "dida.toml": SETTINGS + tables})
    machine("deploy")
    with machine.connect() as d:
        runs = {how: d.options(durable=True).submit("pay", how) for how in ("plain", "asks", "writes", "once")}
        flow, stuck = d.submit("order"), d.submit("order", "writes")
        until("all have begun", lambda: all(run.status().get("code") for run in (*runs.values(), flow, stuck)))
        until("the last call has begun", lambda: any(each.get("began") for each in stuck.children().children))
        d.pause_queue("default")
        until("all wait", lambda: not next(each for each in d.queues() if each.name == "default").executing)

        said = machine.run("deploy --rollback")[1]
        d.resume_queue("default")
        assert [run.id in said for run in runs.values()] == [False, False, True, True]
        assert "these schedules stay as the last deploy has set them: nightly" in said
        assert [runs[how].value(60) for how in ("plain", "asks")] == ["good", "good"]
        assert [run.status().state for run in (runs["writes"], runs["once"], flow)] == ["going on"] * 3
        d.upgrade(flow.id)
        assert flow.value(60) == "good"
        assert "except its retrying calls r0-" in machine(f"upgrade {stuck.id}")

    write(machine.folder, {"dida.toml": SETTINGS})
    assert "these queues are not in dida.toml, but keep their limits: mail" in machine.run("deploy")[1]
