"""Each way to fail with a sensitive task's error has its own marker, which no output may show to a viewer.

Callers get only the name of their case, so a marker is never their argument.
"""

import json
import re
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from dida.client.lowlevel import ask_leader
from dida.client.sync import connect
from dida.errors import Forbidden
from dida.http.api import ROUTES
from dida.protocols.wire.results import GetResults
from dida.scheduler.archive.details import expand
from tests.system.support.protected_gateway import System
from tools.harness.nodes import environment, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="it has its own certificates")

SETTINGS = """
data = "data"
worker-nodes = 1
[worker]
threads = 128
[app]
modules = ["shop"]
django = "settings"
celery = "shop:app"
fork = true
sensitive = ["celery_log_in", "with_handler", "card"]
[schedules.nightly]
every = "7d"
operators = ["log_in"]
input = "tulip-schedule-4711"
"""
DJANGO = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django_tasks"]
TASKS = {"default": {"BACKEND": "dida.django.Backend"}}
"""
SHOP = """
import dataclasses, celery, dida, django_tasks

app = celery.Celery("shop", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_pool="threads", worker_concurrency=64)

def secret(name):
    return "-".join(["tulip", name, "4711"])

@dida.task(sensitive=True)
def log_in(word: str) -> str:
    raise ValueError(f"wrong password {word}")

@dida.task(sensitive=True, retries=1, backoff=0.01)
def flaky_log_in(ctx: dida.Context, word: str) -> None:
    if ctx.attempt == 1:
        raise ValueError(f"wrong password {word}")

@app.task(name="celery_log_in")
def celery_log_in(word):
    raise ValueError(f"wrong password {word}")

@app.task(name="with_handler", on_failure=lambda self, *details: 1 / 0)
def with_handler(word):
    raise ValueError(f"wrong password {word}")

@dataclasses.dataclass
class Card:
    number: str

    def __post_init__(self):
        self.number += "!"

@dida.task
def card(word):
    return Card(word)

def wait(name):
    return log_in.enqueue(secret(name)).value()

def wait_for_celery(name):
    return celery_log_in.delay(secret(name)).get(60, disable_sync_subtasks=False)

def wait_for_group(name):
    return celery.group([celery_log_in.s(secret(name))]).delay().get(60, disable_sync_subtasks=False)

def read_outcome(name):
    raise RuntimeError(log_in.enqueue(secret(name)).outcome().reason)

def collect_from_map(name):
    raise RuntimeError(f"some logins have failed: {list(log_in.map([secret(name)], return_exceptions=True))}")

def quote_traceback(name):
    try:
        wait(name)
    except dida.RunFailed as error:
        raise RuntimeError(error.traceback.splitlines()[-1]) from error

def behave(name):
    return globals()[name.partition(".")[2]](name)

@dida.task
def native(name: str) -> str:
    return behave(name)

@dida.task(retries=1, backoff="10m")
def native_retrying(name: str) -> str:
    return behave(name)

@app.task(name="of_celery")
def of_celery(name):
    return behave(name)

@app.task(name="of_celery_retrying", autoretry_for=(Exception,), default_retry_delay=600)
def of_celery_retrying(name):
    return behave(name)

@app.task(name="of_celery_with_handler", on_failure=lambda self, *details: 1 / 0)
def of_celery_with_handler(name):
    return behave(name)

@django_tasks.task
def of_django(name):
    return behave(name)

@dida.flow
async def workflow(flow: dida.Flow, name: str) -> str:
    return await flow.call(log_in, secret(name))
"""
SENDER = """
import sys, django
django.setup()
import shop

def send(task, value):
    (task.delay if hasattr(task, "delay") else task.enqueue)(value)

for name in sys.argv[1:]:
    send(getattr(shop, name.partition(".")[0]), name)
for name in ("celery_log_in", "with_handler", "card"):
    send(getattr(shop, name), shop.secret(name))
"""
CALLERS = ("native", "native_retrying", "of_celery", "of_celery_retrying", "of_celery_with_handler", "of_django")
WAYS = ("wait", "wait_for_celery", "wait_for_group", "read_outcome", "collect_from_map", "quote_traceback")
CASES = ["workflow", *(f"{caller}.{way}" for caller in CALLERS for way in WAYS)]


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    for name, text in {"dida.toml": SETTINGS, "settings.py": DJANGO, "shop.py": SHOP}.items():
        (folder / name).write_text(text)
    started = System(folder)
    yield started
    started.dida("down", "--wait", "0")


def connect_as(system, token):
    return connect(system.gateway, tls=str(system.folder / ".dida/tls"), token=token)


def outputs(system):
    """Return everything that a viewer can read, and the logs and the archive, by place."""
    seen = {}
    with connect_as(system, system.viewer) as viewer:
        runs = viewer.runs(limit=1000).runs
        for id in (run["tags"]["task_id"] for run in runs if "task_id" in run.get("tags", ())):
            try:
                seen[f"result {id}"] = ask_leader(viewer, GetResults({f"celery-task-meta-{id}": 0}))
            except Forbidden:
                continue
    paths = [route.path for route in ROUTES if route.method == "GET" and not route.path.endswith(("events", "stream"))]
    for path in paths:
        for name in [run.run for run in runs] if "runs/*" in path else ["nightly"]:
            seen[path, name] = system.ask(f"GET {path.replace('*', name)}", system.viewer)[1]
    for command in ("runs --limit 1000", "failures", "status", "schedule list"):
        seen[command] = system.dida(*command.split(), "-o", "json", check=False)
    with closing(sqlite3.connect(next(system.folder.rglob("history.sqlite")))) as archive:
        seen["archive"] = [
            summary + expand(detail) for summary, detail in archive.execute("SELECT summary, detail FROM runs")
        ]
    return seen | {path.name: path.read_text() for path in system.folder.rglob("*.log")}


def leaks(system):
    seen = outputs(system)
    assert "(hidden)" in str(seen["archive"]) and "(hidden)" in seen["/v1/schedules/*", "nightly"]
    texts = {place: json.dumps(value, default=str) for place, value in seen.items()}
    return {case: place for place, text in texts.items() for case in re.findall(r"tulip-([\w.]+)-", text)}


def test_no_caller_shows_the_error(system):
    given = environment({"DJANGO_SETTINGS_MODULE": "settings"})
    subprocess.run([sys.executable, "-c", SENDER, *CASES], cwd=system.folder, env=given, check=True, timeout=120)
    with connect_as(system, system.runner) as d:
        until("all have failed", lambda: not (d.runs(phase="queued").runs or d.runs(phase="running").runs), 180)
        assert len(d.runs(phase="waiting", limit=100).runs) == 2 * len(WAYS)
    assert leaks(system) == {}


def test_no_earlier_attempt_shows_the_error(system):
    """A manual retry makes each failure an earlier attempt, and not even a runner gets its message."""
    with connect_as(system, system.runner) as d:
        failed = [
            run.run for run in d.runs(phase="failed", limit=1000).runs if "." in run.input or "workflow" in run.input
        ]
        runs = [d.find(id).retry() for id in failed[::5]]
        runs.append(d.options(durable=True).submit("flaky_log_in", "tulip-flaky-4711"))
        attempts = [run.outcome().failed_attempts for run in runs]
    assert len(attempts) > 3 and all(attempts) and "tulip" not in str(attempts)
    assert leaks(system) == {}


def test_a_schedule_stays_hidden_after_a_start_with_an_import_error(system):
    system.dida("down", "--wait", "0")
    (system.folder / "shop.py").write_text("import a_missing_library\n" + SHOP)
    system.start(check=False)
    with connect_as(system, system.admin) as d:
        d.run_schedule("nightly").cancel()
    assert "nightly" in system.ask("GET /v1/schedules", system.viewer)[1]
    assert leaks(system) == {}
