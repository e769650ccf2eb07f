"""Workflows are redone by a filter after a bad deploy, and those of release 0.14.0 finish after a rolling upgrade."""

import json
import subprocess
import sys
from contextlib import closing

import pytest

import dida
from dida.errors import BadRequest
from dida.protocols.wire.live import LEDGER_FORMAT
from tests.support.apps import write
from tests.support.releases import Nodes, install_package
from tools.harness.machines import Machine
from tools.harness.nodes import ROOT, free_port, until

pytestmark = pytest.mark.system

SHOP = """
import dida

@dida.task
def total(ctx: dida.Context) -> int:
    return SIGN * 30

@dida.task(atomic=True)
def do(ctx: dida.Context, order: str, what: str) -> None:
    ctx.state.update(order, list[str], lambda done: [*done, what], default=[])

@dida.flow
async def fulfil(flow: dida.Flow, order: str, cents: int) -> None:
    await flow.call(do, order, f"reserve {cents}")
    flow.on_failure(do, order, f"release {cents}")
    flow.publish("cents", cents)
    await flow.signal("go")

@dida.flow
async def order(flow: dida.Flow, order: str, sleeps: bool = False, fails: bool = False) -> int:
    cents = await flow.call(total)
    if fails and cents < 0:
        raise ValueError("negative")
    if sleeps:
        await flow.sleep(0.01)
    await flow.call(do, order, "index")
    await flow.call(fulfil, order, cents)
    return cents
"""
RELEASE_0_14 = "c77808df"
OLD_REDO = """
import sys, dida
with dida.connect(sys.argv[1]) as d:
    d.find(sys.argv[2]).retry(redo="total")
"""


def open_child(d, run, cents):
    """Return the child that has reserved that sum, once it waits."""

    def find():
        calls = (each for each in run.children().children if each["phase"] == "waiting" and each.get("flow"))
        return next((child for each in calls if (child := d.find(each["run"])).published("cents") == cents), None)

    until(f"a child has reserved {cents}", find)
    return find()


def test_open_and_failed_workflows_are_redone_by_version_once(tmp_path):
    machine = Machine(tmp_path / "machine")
    settings = 'storage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["shop"]\n'
    write(machine.folder, {"shop.py": f"{SHOP}SIGN = -1\n", "dida.toml": settings})
    try:
        machine(f"up --detach --ports {free_port()} --http {free_port()}")
        bad = machine("deploy -o value").strip()
        with machine.connect() as d:
            submit = d.options(durable=True).submit
            plain, cancelled, sleepy = (
                submit("order", "plain"),
                submit("order", "cancelled"),
                submit("order", "s", True),
            )
            failed = submit("order", "failed", False, True)
            for run in (plain, cancelled, sleepy):
                open_child(d, run, -30)
            cancelled.cancel()
            cancelled.outcome(60), failed.outcome(60)
            write(machine.folder, {"shop.py": f"{SHOP}SIGN = 1\n"})
            machine("deploy")

            redo = f"retry --redo total --version {bad[:6]}"
            plans = json.loads(machine(f"{redo} --task fulfil --waits keep --dry-run -o json"))["runs"]
            assert {plan["run"]: plan["at_once_total"] for plan in plans} == {plain.id: 0, sleepy.id: 2}

            status, refusal = machine.run(f"{redo} --detach")
            assert status == 1 and f"{sleepy.id}  refused" in refusal
            assert f"{sleepy.id} has begun a sleep" in refusal and "retried 2 of 3 runs, 1 failed" in refusal
            for run in (plain, failed):
                open_child(d, run, 30)
            repeated = machine(f"{redo} --waits keep")
            assert f"{sleepy.id}  running" in repeated and "skipped 2 runs" in repeated

            for run in (plain, failed, sleepy):
                open_child(d, run, 30).signal("go")
                assert d.find(run.id).value(60) == 30  # a handle keeps the outcome that it has seen
                assert [each["name"] for each in run.children().children].count("total") == 2
            assert d.state.get("plain", list[str]) == ["index", "reserve -30", "release -30", "reserve 30"]
            assert cancelled.status().phase == "cancelled"
    finally:
        machine.power_off()


@pytest.mark.release
def test_the_workflows_of_release_0_14_finish_after_a_rolling_upgrade(tmp_path):
    (tmp_path / "old").mkdir()
    old = install_package(RELEASE_0_14, tmp_path / "old")
    shop = SHOP.replace("SIGN * 30", 'ctx.state.get("cents", int)')
    write(tmp_path, {"operators/shop.py": shop})
    with closing(Nodes(tmp_path)) as nodes:
        storage = nodes.storage(1, old, "--data s1").wait_ready()
        scheduler = nodes.scheduler("sc1", old).wait_ready()
        worker = nodes.worker("w1", old).wait_ready()
        until("the format is in use", lambda: scheduler.status().get("format_in_use") == 8)
        with dida.connect(nodes.url("sc1"), deadline=60) as d:
            d.state.set("cents", -30)
            untouched, redone, later = (d.options(durable=True).submit("order", name) for name in "abc")
            superseded = [open_child(d, run, -30) for run in (untouched, redone, later)][1]
            d.state.set("cents", 30)
            command = ["env", f"PYTHONPATH={old}", sys.executable, "-c", OLD_REDO, nodes.url("sc1"), redone.id]
            subprocess.run(command, cwd=tmp_path, check=True)
            open_child(d, redone, 30)
            with pytest.raises(BadRequest, match="too old to redo"):
                later.retry(redo="total")

            scheduler.end()
            scheduler = nodes.scheduler("sc1").wait_ready()
            storage.end()
            nodes.storage(1, ROOT, "--data s1").wait_ready()
            with pytest.raises(BadRequest, match="needs ledger format 9"):
                later.retry(redo="total")
            worker.end()
            nodes.worker("w1").wait_ready()
            until("the format has risen", lambda: scheduler.status().get("format_in_use") == LEDGER_FORMAT)

            later.retry(redo="total")
            with pytest.raises(BadRequest, match="was called before the flow"):
                superseded.retry()
            for run, cents in ((untouched, -30), (redone, 30), (later, 30)):
                open_child(d, run, cents).signal("go")
                assert run.value(60) == cents
            assert superseded.outcome(60).shown["phase"] == "cancelled"
            assert [d.state.get(name, list[str])[1:] for name in "abc"] == [
                ["reserve -30"],
                ["reserve -30", "reserve 30"],
                ["reserve -30", "release -30", "reserve 30"],
            ]
