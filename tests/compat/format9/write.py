"""Writes the data in this directory. Run it from a checkout of the first release with format 9, with that installed."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import dida
from dida.client.lowlevel import leader_reply
from dida.protocols.wire.durable import ChangeRunnerSchedule
from tools.harness.nodes import free_port, until

HERE = Path(__file__).resolve().parent
YEARLY = {"cron": "@yearly", "catch_up": "none"}


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


def calls(run, phase):
    return [each["run"] for each in run.children().children if each["phase"] == phase and "run" in each]


def wait_for_shipping(d, run, cents):
    until("the child waits", lambda: any(d.find(id).published("cents") == cents for id in calls(run, "waiting")))


def redo_orders(d):
    """Leave one redo finished, and one at a call whose input has changed. The queue `later` stays paused."""
    d.state.set("price", 10)
    redone, redoing = (d.options(key=name).submit("order", name) for name in ("redone", "redoing"))
    for run in (redone, redoing):
        wait_for_shipping(d, run, 10)
    d.state.set("price", 20)
    redone.retry(redo="price")
    wait_for_shipping(d, redone, 20)
    d.pause_queue("later")
    redoing.retry(redo="price")
    until(
        "the new bill is queued", lambda: any(d.find(id).status().queue == "later" for id in calls(redoing, "queued"))
    )


def hold_queue(d):
    d.options(key="holder").submit("sync", True)
    until("the queue is held", lambda: any(queue.get("held_by") for queue in d.queues()))
    d.options(key="behind").submit("sync", False)


def collect_batches(d):
    """Leave one batch full, and one open."""
    for unique, events in (("full", "abc"), ("open", "de")):
        for event in events:
            d.options(key=event, unique=unique, debounce="1d", batch=3).submit("push", [event])


def set_schedules(d):
    d.set_schedule("digest", ["news"], task="push", queue_key="acme", **YEARLY)
    for name in ("own", "own-paused"):
        leader_reply(d, ChangeRunnerSchedule("set", name, input='["own"]', operators=("push",), **YEARLY))
    leader_reply(d, ChangeRunnerSchedule("pause", "own-paused"))


def fail_beside_a_thread(d):
    race = d.options(key="race").submit("race")
    until("the thread runs", lambda: d.state.get("lingers", bool, default=False) and calls(race, "waiting"))
    d.find(calls(race, "waiting")[0]).signal("fail")
    until("the workflow waits for the thread", lambda: race.status().phase == "compensating")


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        command("deploy")
        with dida.connect() as d:
            redo_orders(d)
            approval = d.options(key="approval").submit("approval")
            until("the workflow has acted on its timeout", lambda: calls(approval, "queued"))
            hold_queue(d)
            collect_batches(d)
            set_schedules(d)
            fail_beside_a_thread(d)
        command("backup", "create", "backups")
    finally:
        command("down", "--wait", "0")
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for path in sorted([*Path("data").rglob("*"), *Path("backups").rglob("*")]):
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)
