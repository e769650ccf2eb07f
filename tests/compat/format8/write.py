"""Writes the data in this directory. Run it from a checkout of the first release with format 8, with that installed."""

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


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        command("deploy")
        with dida.connect() as d:
            d.pause_queue("later")
            flow = d.options(key="flow").submit("chorus")
            until("the workflow waits", lambda: flow.published("waits", default=False))
            d.options(queue="later", key="sell").submit("sell")
        command("backup", "create", "backups")
    finally:
        command("down")
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for path in sorted([*Path("data").rglob("*"), *Path("backups").rglob("*")]):
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)
