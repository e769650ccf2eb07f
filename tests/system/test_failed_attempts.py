"""Real tasks of each kind list their earlier failed attempts."""

import os
import subprocess
import sys

import pytest

from dida.client.sync import connect
from tests.system.support.protected_gateway import System
from tools.harness.nodes import environment, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="it has its own certificates")

SETTINGS = """
data = "data"
worker-nodes = 1
[app]
modules = ["shop"]
django = "settings"
celery = "shop:app"
"""
DJANGO = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django_tasks"]
TASKS = {"default": {"BACKEND": "dida.django.Backend"}}
"""
SHOP = """
import os, pathlib, time, celery, dida, django_tasks

app = celery.Celery("shop", broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_pool="threads")

def count(name):
    with open(pathlib.Path(__file__).with_name(name + ".count"), "a") as file:
        file.write(".")
        return file.tell()

def flake(name, times=2):
    if (number := count(name)) <= times:
        raise ValueError(f"flake {number} " + "x" * 300)
    return name

@dida.task(retries=9, backoff=0.01, max_backoff=0.01)
def short(name: str, times: int = 2) -> str:
    return flake(name, times)

@dida.task(retries=2, backoff=1.1, max_backoff=1.1)
def long(name: str) -> str:
    return flake(name)

@dida.task(retries=2, backoff=0.01)
def hangs(ctx: dida.Context, name: str) -> None:
    flake(name)
    while not ctx.cancelled:
        time.sleep(0.05)

@dida.task
def once(name: str) -> str:
    return flake(name, 1)

@dida.task
def polls(name: str) -> None:
    if count(name) < 3:
        raise dida.Retry(0.01)

@dida.task
def crashes(name: str) -> None:
    if count(name) == 1:
        time.sleep(0.5)
        os._exit(1)

@dida.task
def bystander(name: str) -> None:
    time.sleep(2 if count(name) == 1 else 0)

@dida.flow
async def calls(flow: dida.Flow, name: str) -> str:
    return await flow.call(short, name)

@app.task(name="of_celery", autoretry_for=(ValueError,), default_retry_delay=0.01)
def of_celery(name):
    return flake(name)

@app.task(name="celery_polls", bind=True)
def celery_polls(self, name):
    if count(name) < 3:
        raise self.retry(countdown=0.01)

@django_tasks.task
def of_django(name):
    return flake(name, 1)
"""
SENDER = """
import django
django.setup()
import shop
shop.of_celery.delay("of_celery"), shop.celery_polls.delay("celery_polls"), shop.of_django.enqueue("of_django")
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    for name, text in {"dida.toml": SETTINGS, "settings.py": DJANGO, "shop.py": SHOP}.items():
        (folder / name).write_text(text)
    started = System(folder)
    yield started
    started.dida("down", "--wait", "0")


@pytest.fixture
def d(system):
    with connect(system.gateway, tls=str(system.folder / ".dida/tls"), token=system.runner) as client:
        yield client


def numbers(outcome):
    return [each.attempt for each in outcome.failed_attempts]


def last_of(d, name):
    (run,) = until(f"{name} has a run", lambda: [it for it in d.runs(limit=100).runs if name in it.operators[0]])
    return d.find(run.run)


@pytest.mark.parametrize("is_durable", [False, True])
def test_short_backoffs(d, system, is_durable):
    started = d.options(durable=is_durable).submit("short", f"short{is_durable}", 7)
    first, *later = started.outcome().failed_attempts
    assert (first.attempt, first.worker, len(first.error)) == (1, "w1", 200)
    assert first.error.startswith("raised ValueError: flake 1 x")
    assert abs(first.time - os.path.getmtime(system.folder / f"short{is_durable}.count")) < 60
    assert [(each.attempt, each.omitted) for each in later] == [(5, 3), (6, None), (7, None)]
    shown = system.dida("show", started.id)
    assert "attempt 1 on w1 raised ValueError: flake 1" in shown and "and 3 more failed attempts" in shown


def test_an_open_run_lists_them_and_keeps_them_when_it_is_cancelled(d):
    started = d.options(durable=True).submit("hangs", "hangs")
    until("both are listed", lambda: len(started.status().failed_attempts or ()) == 2)
    started.cancel()
    assert numbers(started.outcome()) == [1, 2]


def test_long_backoffs_and_polling(d):
    runs = [d.options(durable=True).submit(f"{name}", name) for name in ("long", "polls")]
    assert [numbers(each.outcome()) for each in runs] == [[1, 2], []]


def test_a_workflows_call(d):
    flow = d.submit("calls", "called")
    assert numbers(flow.outcome()) == []
    (call,) = flow.children().children
    assert "failed_attempts" not in call and numbers(d.find(call["run"]).outcome()) == [1, 2]


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_manual_retry(d, system, is_durable):
    started = d.options(durable=is_durable).submit("once", f"once{is_durable}")
    assert started.outcome().state == "failed"
    outcome = started.retry().outcome()
    assert [(each.retried, each.worker) for each in outcome.failed_attempts] == [(True, "w1")]
    assert outcome.steps[0].attempt == 1
    assert "then retried by hand" in " ".join(system.dida("show", started.id).split())


def test_celery_and_django(d, system):
    given = environment({"DJANGO_SETTINGS_MODULE": "settings"})
    subprocess.run([sys.executable, "-c", SENDER], cwd=system.folder, env=given, check=True, timeout=120)
    assert [numbers(last_of(d, name).outcome()) for name in ("of_celery", "celery_polls")] == [[1, 2], []]
    django = last_of(d, "of_django")
    assert django.outcome().state == "failed"
    (attempt,) = django.retry().outcome().failed_attempts
    assert "flake 1" in attempt.error


def test_a_crash_of_the_shared_process_blames_no_bystander(d):
    runs = [d.options(durable=True).submit(f"{name}", name) for name in ("bystander", "crashes")]
    outcome = runs[0].outcome()
    assert (outcome.steps[0].attempt, outcome.failed_attempts) == (2, [])
    assert runs[1].outcome().state == "done"
