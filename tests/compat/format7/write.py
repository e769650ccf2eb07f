"""Writes the data in this directory. Run it from a checkout of the first release with format 7, with that installed."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import dida
from tools.harness.nodes import free_port

HERE = Path(__file__).resolve().parent
# With the usual thresholds, it would take thousands of runs to get a pack of each kind.
SMALL_PACKS = """
from dida.scheduler.ledger.effects import LedgerEnvironment

usual = LedgerEnvironment.__init__
LedgerEnvironment.__init__ = lambda *args, **named: usual(*args, **named, pack_rows=3, loose_rows=0, keep_packed=9)
"""
SEND = """
from app7 import length

for size in range(3):
    length.apply_async(["x" * size], task_id=f"done-{size}").get(60)
    length.apply_async([size], task_id=f"failed-{size}").get(60, propagate=False)
length.apply_async(["漢字" * 1000], task_id="queued", queue="later")
"""


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


def shout(d, numbers):
    for number in numbers:
        d.options(durable=True, key=f"shout-{number}").submit("shout", f"word {number}").value(60)


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    Path("site").mkdir()
    Path("site/sitecustomize.py").write_text(SMALL_PACKS)
    os.environ["PYTHONPATH"] = str(Path("site").resolve())
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        with dida.connect() as d:
            d.pause_queue("later")
            shout(d, range(9))  # later runs displace the first of these, whose keys are then packed
            d.options(key="flow").submit("chorus").value(60)
            subprocess.run([sys.executable, "-c", SEND], check=True)
            shout(d, range(9, 12))
        command("backup", "create", "backups")
    finally:
        command("down")
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for path in sorted([*Path("data").rglob("*"), *Path("backups").rglob("*")]):
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)
