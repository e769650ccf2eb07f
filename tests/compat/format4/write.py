"""Writes the data in this directory. Run it from a checkout of release 0.4.0, with that release installed."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import dida
from tools.harness.nodes import until

HERE = Path(__file__).resolve().parent
SEND = """
from app4 import add, retried
from celery import chord
chord([add.s([1, 2]).set(task_id="half"), add.s([4]).set(queue="later")], add.s().set(task_id="chord")).delay()
add.AsyncResult("half").get(30)
retried.apply_async(["first"], task_id="retried")
"""


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    command("up", "--detach")
    try:
        command("deploy")
        with dida.connect() as d:
            d.state.set("file", d.blobs.put(b"kept for good", keep=True))
            d.pause_queue("later")
            subprocess.run([sys.executable, "-c", SEND], check=True)
            d.options(key="flow").submit("counting")
            for name in ("app4.retried", "await_opening"):
                until("it waits for its retry", lambda name=name: d.runs(operator=name, phase="waiting").runs)
        command("backup", "create", "backups")
    finally:
        command("down")
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for path in sorted([*Path("data").rglob("*"), *Path("backups").rglob("*")]):
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)
