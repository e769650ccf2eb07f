"""Writes the data in this directory. Run it from a checkout of release 0.6.0, with that release installed."""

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
SEND = "from app6 import log_in; log_in.apply_async(['hush'], task_id='queued', queue='tenants', priority=9)"


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        command("deploy")
        with dida.connect() as d:
            for seat in ("1A", ""):
                d.options(durable=True).submit("book", seat).outcome()
            d.pause_queue("tenants")
            for number, tenant in enumerate("aaabb"):
                d.options(queue="tenants", queue_key=tenant, key=f"serve-{number}").submit("serve", tenant)
            subprocess.run([sys.executable, "-c", SEND], check=True)
            flow = d.options(key="flow").submit("waiting")
            until("the flow waits", lambda: flow.status().phase == "waiting")
            until("the beat entry is a schedule", lambda: len(d.schedules()) == 2)
        command("backup", "create", "backups")
    finally:
        command("down")
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for path in sorted([*Path("data").rglob("*"), *Path("backups").rglob("*")]):
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)
