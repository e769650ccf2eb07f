"""A marker in the arguments and results of sensitive tasks, and every place where it must not turn up."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from dida.client.lowlevel import ask_leader
from dida.client.sync import connect
from dida.errors import Forbidden
from dida.protocols.wire.durable import ListSchedules, ListTasks
from dida.protocols.wire.results import GetResults
from tests.system.support.protected_gateway import System
from tools.harness.nodes import environment, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="it has its own certificates")

MARKER = "hunter2"
SETTINGS = """
data = "data"
worker-nodes = 1
[app]
celery = "jobs:app"
modules = ["jobs"]
sensitive = ["vault.*", "jobs.onboard"]
"""
JOBS = """
import logging
import celery, dida

app = celery.Celery(broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", result_extended=True, worker_pool="threads")

@celery.signals.after_setup_logger.connect
def log_everything(logger, **options):
    handler = logging.FileHandler("celery.log")
    handler.setFormatter(logging.Formatter("%(message)s %(data)s", defaults={"data": ""}))
    logger.addHandler(handler)

@app.task(name="vault.log_in")
def log_in(word, fails=False):
    if fails:
        raise ValueError(word)
    return word

@app.task(name="shop.anything")
def anything(*words):
    return len(words)

def report(failure: dida.Failure) -> None: ...

@dida.operator(sensitive=True, on_failure=report)
def refuse(word: str) -> None:
    raise ValueError(word)

@dida.operator(sensitive=True)
def unlock(word: str) -> str:
    return word

@dida.operator
def echo(word: str) -> str:
    return word

@dida.flow
async def onboard(flow, word: str) -> str:
    return await flow.call(echo, word)

@dida.flow
async def visit(flow) -> None:
    await flow.options(undo=echo).call(unlock, "hunter" + "2")
    await flow.call(refuse, "hunter" + "2")
"""
SENDER = """
import sys
from jobs import *
word = sys.argv[1]
done = log_in.delay(word=word)
assert done.get(60) == word
assert (anything.s() | log_in.si(word) | anything.s()).delay().get(60) == 1
assert word in str(log_in.delay(word, fails=True).get(60, propagate=False))
log_in.apply_async((word,), countdown=3600).revoke()
later = log_in.apply_async((word,), countdown=3600)
listed = str(app.control.inspect().scheduled())
assert later.id in listed and word not in listed, listed
print(done.id)
"""


@pytest.fixture
def system(tmp_path):
    (tmp_path / "dida.toml").write_text(SETTINGS)
    (tmp_path / "jobs.py").write_text(JOBS)
    started = System(tmp_path)
    yield started
    started.dida("down")


def test_only_a_runner_who_asks_for_a_run_gets_its_values(system):
    folder, tls = system.folder, str(system.folder / ".dida/tls")
    command = [sys.executable, "-c", SENDER, MARKER]
    sent = subprocess.run(command, cwd=folder, env=environment({}), capture_output=True, text=True, timeout=120)
    assert sent.returncode == 0, sent.stderr
    stored = GetResults({f"celery-task-meta-{sent.stdout.strip()}": 0})
    system.dida("schedule", "set", "nightly", MARKER, "unlock", "--every", "1d")
    seen = {}
    with connect(system.gateway, tls=tls, token=system.runner) as runner:
        plain, failed = runner.submit("unlock", MARKER), runner.submit("refuse", MARKER)
        assert plain.value() == runner.submit("onboard", MARKER).value() == MARKER
        visit = runner.submit("visit")
        assert MARKER in visit.outcome().reason and MARKER in failed.outcome().reason
        assert failed.retry().outcome().members["input"] == MARKER
        assert MARKER in str(ask_leader(runner, stored))
        until("only the delayed task is open", lambda: len(runner.runs(state="going on").runs) == 1)
        listed = runner.runs().runs + [each for name in ("echo", "unlock") for each in runner.runs(operator=name).runs]
        runs = {each.run for each in listed}
        assert {"report", "dida.celery.record_ending", "echo"} <= {each.operators[0] for each in listed}
        seen["a runner's lists"] = listed, runner.schedules()
    seen["a runner's page"] = system.ask(f"GET /v1/runs/{failed.id}", system.runner)
    seen["dida show"] = [system.dida("show", run.id, "-o", "json") for run in (plain, failed, visit)]

    for url in (system.gateway, system.nodes()["sc1"]["url"]):
        with connect(url, tls=tls, token=system.viewer) as viewer:
            for run in map(viewer.find, runs):
                seen[url, run.id] = run.status(), run.children()
            seen[url] = [ask_leader(viewer, each) for each in (ListTasks("scheduled"), ListSchedules("nightly"))]
            with pytest.raises(Forbidden, match="sensitive"):
                viewer.find(plain.id).value()
            with pytest.raises(Forbidden, match="sensitive"):
                ask_leader(viewer, stored)
    paths = ["runs", "failures", "schedules", "schedules/nightly", f"runs/{plain.id}/events"]
    for path in (*paths, *(f"runs/{run}{end}" for run in runs for end in ("", "/logs"))):
        status, seen[path] = system.ask(f"GET /v1/{path}", system.viewer)
        assert status == 200, seen[path]

    (archive,) = folder.rglob("history.sqlite")
    with closing(sqlite3.connect(archive)) as db:
        seen["archive"] = db.execute("SELECT summary, detail FROM runs").fetchall()
    assert len(seen["archive"]) >= len(runs) - 1
    seen |= {str(each): each.read_text() for each in folder.rglob("*.log")}
    assert "succeeded" in seen[str(folder / "celery.log")]
    assert {place: value for place, value in seen.items() if MARKER in json.dumps(value, default=str)} == {}
