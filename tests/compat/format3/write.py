"""Writes the data in this directory. Run it from a checkout of release 0.3.0, with that release installed."""

import json
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

sys.path += [".", str(Path(__file__).with_name("operators"))]

import app3 as app

from dida.disk import archive, history_backup
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

HERE = Path(__file__).parent


def waiting(run, name):
    until(f"it waits for {name}", lambda: run.status().get("waiting_for") == f"signal {name}")
    return run


def start(d, folder):
    until("the worker is there", d.operators)
    durable = d.options(durable=True)
    until(
        "live runs are accepted",
        lambda: not durable.submit(app.ask_twice, "probe", True).outcome().reason.count("upgrade"),
    )
    d.state.set("file", d.blobs.put(b"kept for good", keep=True))
    d.set_queue("later")
    d.pause_queue("later")
    archived = d.options(tags={"customer": "7"}).submit(app.ordinary, "archived")
    archived.value()
    runs = {
        "archived": archived,
        "mixed": d.submit(app.mixed),
        "large result": waiting(d.submit(app.with_a_large_result), "go"),
        "large input": d.options(queue="later", unique="large").submit(app.size, "y" * 2_000_000),
        "failed": durable.submit(app.ask_twice, "failed", True),
        "gate": durable.submit(app.await_gate),
    }
    assert runs["mixed"].ask("add", 1, int, key="once") == 2
    waiting(runs["mixed"], "go")
    assert runs["failed"].outcome().reason
    runs["in a step"] = durable.submit(app.ask_twice, "cut off", False)
    runs["in an inline step"] = d.submit(app.in_an_inline_step)
    until("both steps wait", lambda: (folder / "waiting").exists() and (folder / "waiting").read_text() == "..")
    stream = runs["in a step"].stream()
    assert [next(stream).value, next(stream).value] == ["cut off 1", "between"]
    until(
        "the archive has the run",
        lambda: history_backup.backup(folder / "sc1", "sc1", folder / "probe") > 2 or (folder / "probe").unlink(),
    )
    return {name: run.id for name, run in runs.items()}


with tempfile.TemporaryDirectory() as name:
    folder = Path(name)
    shutil.copytree(HERE / "operators", folder / "operators")
    with DurableSystem(folder, "s1 w1 sc1", scheduler=f"--blobs={folder}/blobs") as system, system.connect() as client:
        (HERE / "runs.json").write_text(json.dumps(start(client, folder), indent=1) + "\n")
        archive.backup(folder / "s1", folder / "backup")
        history_backup.backup(folder / "sc1", "sc1", folder / "history-backup")
        for id in ("sc1", "w1", "s1"):
            system.nodes[id].kill()
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as packed:
        for pattern in ("s1/*", "sc1/*", "blobs/*", "*backup"):
            for path in sorted(folder.glob(pattern)):
                if path.is_file() and path.name not in ("lock", "reserve"):
                    packed.add(path, path.relative_to(folder))
