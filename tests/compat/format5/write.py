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


def command(*words):
    subprocess.run([sys.executable, "-m", "dida.cli.main", *words], check=True)


with tempfile.TemporaryDirectory() as folder:
    os.chdir(shutil.copytree(HERE / "project", folder, dirs_exist_ok=True))
    subprocess.run([sys.executable, "-c", MIGRATE], check=True)
    command("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        command("deploy")
        with dida.connect() as d:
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
