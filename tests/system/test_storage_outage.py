"""Durable steps without retries outlast a frozen storage node, which stalls their leader too."""

import os
import signal
import time

import pytest

import dida
from dida.client.lowlevel import ask_leader
from dida.client.sending import shared
from dida.protocols.wire.batches import StartRuns
from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem, despite_outages

TASKS = """
import asyncio, os, time
import dida

def begin(folder, name):
    with open(f"{folder}/{name}.begun", "a") as file:
        file.write("x")

def count(ctx, folder, name):
    begin(folder, name)
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.02)
    return ctx.state.update(name, int, lambda n: n + 1, default=0)

@dida.operator
def by_default(ctx, folder: str) -> int:
    return count(ctx, folder, "by_default")

@dida.operator(timeout=SECONDS)
def in_thread(ctx, folder: str) -> int:
    return count(ctx, folder, "in_thread")

@dida.operator(timeout=SECONDS, isolation="process")
def isolated(ctx, folder: str) -> int:
    return count(ctx, folder, "isolated")

@dida.operator(timeout=SECONDS, isolation="pool")
def pooled(ctx, folder: str) -> int:
    return count(ctx, folder, "pooled")

@dida.operator(timeout=SECONDS)
async def on_loop(ctx, folder: str) -> int:
    begin(folder, "on_loop")
    while not os.path.exists(f"{folder}/go"):
        await asyncio.sleep(0.02)
    return await ctx.state.update("on_loop", int, lambda n: n + 1, default=0)

@dida.operator(timeout=SECONDS)
def writing(ctx, folder: str) -> int:
    begin(folder, "writing")
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.02)
    ctx.state.set("writing", 1)
    return ctx.state.get("writing", object)
"""
STEPS = ("isolated", "pooled", "by_default", "in_thread", "on_loop", "writing")


@pytest.mark.parametrize("outage", [13, pytest.param(40, marks=pytest.mark.release)])
def test_steps_wait_for_a_frozen_storage_node_and_run_once(tmp_path, outage):
    folder = write(tmp_path, {"tasks.py": TASKS.replace("SECONDS", "10")})
    options = {"worker": "--modules tasks --processes 1", "scheduler": "--run-deadline 10"}
    with DurableSystem(folder, "s1 w1 sc1", **options) as system, system.connect() as d:
        until("the worker has its operators", lambda: despite_outages(d.operators))
        runs = [d.options(durable=True).submit(name, str(folder)) for name in STEPS]
        until("all have begun", lambda: all((folder / f"{name}.begun").exists() for name in STEPS), 60)
        pid = system.nodes["s1"].status()["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            (folder / "go").touch()
            time.sleep(outage)
            until("the worker says so", lambda: "for the storage" in str(system.nodes["w1"].status().get("problems")))
        finally:
            os.kill(pid, signal.SIGCONT)
        assert [despite_outages(lambda run=run: run.value(60)) for run in runs] == [1] * len(STEPS)
        assert [(folder / f"{name}.begun").read_text() for name in STEPS] == ["x"] * len(STEPS)
        assert "problems" not in system.nodes["w1"].status()


@pytest.mark.parametrize("is_old_leader", [False, True])
def test_a_leader_without_storage_does_not_say_that_it_takes_work(tmp_path, monkeypatch, is_old_leader):
    with DurableSystem(write(tmp_path, {"operators/tasks.py": TASKS}), "s1 w1 sc1") as system, system.connect() as d:
        if is_old_leader:
            monkeypatch.setattr("dida.protocols.wire.batches.StartRuns", lambda **fields: StartRuns())
            monkeypatch.setattr(shared, "ask_leader", lambda *call: {**ask_leader(*call), "ignored": ["check_queue"]})
        shared.check_can_send(d, "default")
        with pytest.raises(dida.errors.BadRequest, match="there is no queue nowhere"):
            shared.check_can_send(d, "nowhere")
        system.nodes["s1"].pause()
        with dida.connect(system.urls("scheduler")["sc1"], deadline=1) as hasty, pytest.raises(dida.DidaError):
            shared.check_can_send(hasty, "")
        system.nodes["s1"].resume()
