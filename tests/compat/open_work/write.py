"""Writes the archives in this directory. Run it with a checkout of release 0.13.0 on PYTHONPATH."""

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
APP = 'storage-nodes = 1\n[app]\nmodules = ["shop"]\n'
PROJECTS = {
    "app": '[app]\nmodules = ["shop"]\n',  # three storage nodes, under `available`
    "app-0.7": f'{APP}defaults = "0.7"\n',
    "app-deployed": APP,
    "app-0.7-deployed": f'{APP}defaults = "0.7"\n',
    "app-0.8-deployed": f'{APP}defaults = "0.8"\n',
    "operators": "storage-nodes = 1\n",
    "operators-deployed": "storage-nodes = 1\n",
}


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


def open_runs(d):
    d.storage.write("kept", "yes")
    d.pause_queue("held")
    d.options(queue="held", key="sell").submit("sell", "task")
    d.options(queue="held", key="attempt").submit("sell_at_second_attempt")
    d.options(queue="held", key="retry").submit("sell_if_stocked")
    d.options(queue="held", key="greet").submit("greet", name="Ada")
    flows = [d.options(key=key).submit("order", item="tea") for key in ("order", "withdrawn")]
    until("the workflows wait", lambda: all(each.published("waits", default=False) for each in flows))


def write(name):
    code = Path("operators" if name.startswith("operators") else ".")
    code.mkdir(exist_ok=True)
    shutil.copy(HERE / "shop.py", code)
    Path("dida.toml").write_text(f'data = "data"\nworker-nodes = 1\n{PROJECTS[name]}[queues.held]\nconcurrency = 4\n')
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        if name.endswith("deployed"):
            command("deploy")
        with dida.connect() as d:
            open_runs(d)
    finally:
        command("down")
    with tarfile.open(HERE / f"{name}.tar.gz", "w:gz") as packed:
        for path in [Path("dida.toml"), *sorted(Path("data").rglob("*"))]:
            if path.is_file() and path.name not in ("lock", "reserve"):
                packed.add(path)


for name in sys.argv[1:] or PROJECTS:
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write(name)
