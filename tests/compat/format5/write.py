"""Writes the data in this directory. Run it from a checkout of release 0.5.0, with that release installed."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import dida
from tools.harness.nodes import free_port, until

HERE = Path(__file__).resolve().parent
MIGRATE = """
import dida.sql, sqlalchemy
from app5 import engine
metadata = sqlalchemy.MetaData()
dida.sql.tables(metadata)
metadata.create_all(engine)
"""
SEND = """
from app5 import charge, credit, db
charge.apply_async([True], task_id="returned")
charge.apply_async([False], task_id="raised")
db.transaction(lambda: db.submit(credit))()
"""
IMAGE = """
[app]
celery = "app5:app"

[queues.mail]
concurrency = 3

[schedules.yearly]
cron = "0 0 1 1 *"
operators = "await_opening"
"""
WORKER = """
import pathlib, sys
from twisted.internet import reactor
from dida.foreground.settings import WorkerSettings
from dida.services.worker import makeService

identity = {"id": "pod", "url": sys.argv[1], "scheduler": sys.argv[2]}
service = makeService(WorkerSettings(pathlib.Path.cwd(), {}).options({}, identity), reactor)
reactor.callWhenRunning(service.startService)
reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
reactor.run()
"""
"""The node of `dida worker`. The command itself needs a cluster, which would tie the sample to keys and ports."""


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


def run_image():
    """Leave declarations, an undeclared queue and a flow with a build. A deployment would keep this worker out."""
    image = shutil.copytree(HERE / "project", Path("image"), ignore=shutil.ignore_patterns("dida.toml"))
    (image / "dida.toml").write_text(IMAGE)
    (image / "shop.sqlite").symlink_to(Path("shop.sqlite").absolute())
    command("drain", "w1")
    with dida.connect() as d:
        scheduler = next(node.url for node in d.status() if node.id == "sc1")
        words = [sys.executable, "-c", WORKER, f"localhost:{free_port()}", scheduler]
        with subprocess.Popen(words, cwd=image, env=os.environ | {"DIDA_BUILD": "image-1"}) as worker:
            try:
                until("the schedule is applied", d.schedules, 120)
                d.options(key="held", queue="unknown").submit("await_opening")
                flow = d.options(key="parked").submit("on_image")
                until("the flow has a build", lambda: flow.status().get("build") == "image-1")
            finally:
                worker.terminate()
        command("restart", "w1")
        flow.signal("go", "replayed")
        until("the flow has diverged on w1", lambda: flow.status()["phase"] == "parked")


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    subprocess.run([sys.executable, "-c", MIGRATE], check=True)
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        run_image()
        command("deploy")
        with dida.connect() as d:
            d.submit("divide").outcome()
            d.submit("decline", "now").outcome()
            d.options(key="later").submit("decline", "later")
            until("a hook waits for its retry", lambda: d.runs(operator="alert", phase="waiting").runs)
            subprocess.run([sys.executable, "-c", SEND], check=True)
            d.options(key="flow").submit("waiting")
            until("the call waits for its retry", lambda: d.runs(operator="await_opening", phase="waiting").runs)
            until("both outcomes are recorded", lambda: Path("returned").exists() and Path("raised").exists())
            until("the SQL step has committed", Path("committed").exists)
        command("backup", "create", "backups")
    finally:
        command("down")
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for path in sorted([*Path("data").rglob("*"), *Path("backups").rglob("*"), Path("shop.sqlite")]):
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)
