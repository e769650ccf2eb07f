"""Writes the data in this directory. Run it from a checkout of release 0.2.0, with that release installed."""

import json
import shutil
import sys
import tempfile
from pathlib import Path

sys.path += [".", str(Path(__file__).with_name("operators"))]

import app

from dida.disk import archive
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

HERE = Path(__file__).parent


def waiting(run, name):
    until(f"it waits for {name}", lambda: run.status().waiting_for == f"signal {name}")
    return run


def start(d):
    until("the worker is there", d.operators)
    d.state.set("stored", app.Order(Discount=30))
    d.set_queue("later")
    d.pause_queue("later")
    d.set_schedule("yearly", "a.png", ["thumbnail"], cron="0 0 1 1 *")
    d.pause_schedule("yearly")
    later = d.options(queue="later")
    runs = {
        "one": later.options(key="one").submit(app.thumbnail, "a.png"),
        "several": later.submit(app.note, "several", "named"),
        "by position": later.submit("note", "position", "spread"),
        "alias": later.options(key="alias").submit(app.price, app.Order(Discount=30)),
        "values": waiting(d.run('{"price": 1}', [app.values]), "go"),
        "contexts": waiting(d.submit(app.contexts, True), "go"),
        "saga": waiting(d.submit(app.saga), "go"),
        "sale": d.submit(app.sale),
        "plain": d.submit(app.deliver),
    }
    assert runs["sale"].outcome().reason and runs["plain"].outcome().reason
    d.deploy(HERE / "operators")
    runs["order"] = order = d.submit(app.order)
    for name, value in (("withdraw", "no"), ("approve", "yes"), ("decide", None)):
        order.signal(name, value, key=name)
    waiting(order, "go")
    d.clear_deployment()
    return {name: run.id for name, run in runs.items()}


with tempfile.TemporaryDirectory() as name:
    folder = Path(name)
    shutil.copytree(HERE / "operators", folder / "operators")
    with DurableSystem(folder, "s1 w1 sc1") as system, system.connect() as client:
        (HERE / "runs.json").write_text(json.dumps(start(client), indent=1) + "\n")
        archive.backup(folder / "s1", HERE / "backup")
        for id in ("sc1", "w1", "s1"):
            system.nodes[id].end()
    for id in ("s1", "sc1"):
        shutil.copytree(folder / id, HERE / id, ignore=shutil.ignore_patterns("lock", "reserve"))
