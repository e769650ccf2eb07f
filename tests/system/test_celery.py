"""Celery's tasks on real processes. The client has none of their code."""

import json
import os
import shutil
import signal
import subprocess
import sys

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError

from dida.client.sending import shared
from dida.errors import DidaError
from tests.support.apps import is_alive, write
from tests.system.support.up import SMALL, dida, running
from tools.harness.machines import Machine
from tools.harness.nodes import ROOT, free_port, until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("celery")
    shutil.copy(ROOT / "tests/support/celery_app.py", folder)
    with DurableSystem(folder, "s1 w1 sc1", worker="--celery celery_app --processes 3") as made:
        yield made
    shared.close_all()


@pytest.fixture
def app(system):
    url = f"dida://127.0.0.1:{system.ports['w1']},{system.urls('scheduler')['sc1']}"
    with Celery(broker=url, backend=url, set_as_current=False, fixups=[]) as made:
        made.conf.broker_transport = "dida.celery:Transport"
        yield made


def lines(file):
    return file.read_text().splitlines() if file.exists() else []


def begun(app, name, file, **options):
    result = app.send_task(name, (str(file),), link_error=app.signature("jobs.errback"), **options)
    until("it has begun", lambda: lines(file), 60)
    return result


@pytest.mark.essential
def test_a_process_is_set_up_as_under_prefork(system, app):
    result = app.send_task("jobs.signals")
    assert result.get(60) == ["worker_init", "after_setup_task_logger", "worker_process_init"]
    with system.connect() as d:
        (run,) = d.runs(tags={"task_id": result.id}).runs
        assert [(line.level, line.text) for line in d.find(run["run"]).logs()] == [("INFO", "logged")]


def test_a_blob_can_ask_the_senders_client_for_its_store(app):
    app.send_task("jobs.signals").get(60)
    _, driver = shared._systems[app.connection().transport.destination]
    with pytest.raises(DidaError, match="blob store"):
        driver.blob_access.find()


def test_a_soft_limit_interrupts_sleep(app, tmp_path):
    assert begun(app, "jobs.sleep", tmp_path / "log", soft_time_limit=1).get(60) == "interrupted"


def test_a_hard_limit_reaches_the_result_and_the_errback(app, tmp_path):
    with pytest.raises(TimeLimitExceeded):
        begun(app, "jobs.sleep", tmp_path / "log", time_limit=1).get(60)
    until("the errback has run", lambda: lines(tmp_path / "log") == ["began", "TimeLimitExceeded"])


def test_a_cancellation_kills_the_task(system, app, tmp_path):
    result = begun(app, "jobs.early.hang_once", file := tmp_path / "log")
    with system.connect() as d:
        d.find(d.runs(tags={"task_id": result.id}).runs[0]["run"]).cancel()
    with pytest.raises(TaskRevokedError):
        result.get(60)
    until("its process has ended", lambda: not is_alive(lines(file)[0].split()[0]))


@pytest.mark.release
@pytest.mark.parametrize(("name", "unwound"), [("SIGTERM", ["finally"]), ("SIGKILL", [])])
def test_a_terminated_task_may_unwind_but_not_for_ever(app, tmp_path, name, unwound):
    result = begun(app, "jobs.stubborn", file := tmp_path / "log")
    result.revoke(terminate=True, signal=name)
    until("its process has ended", lambda: not is_alive(lines(file)[0]), 60)
    until("it is revoked", lambda: result.state == "REVOKED", 60)
    assert lines(file)[1:] == unwound


@pytest.mark.parametrize(("victim", "repeated"), [("process", {"safe"}), ("worker", {"safe", "late"})])
def test_what_runs_again_after_a_loss(system, app, tmp_path, victim, repeated):
    results = {kind: begun(app, f"jobs.{kind}.hang_once", tmp_path / kind) for kind in ("early", "late", "safe")}
    waiting = app.send_task("jobs.early.work", (str(tmp_path / "waiting"), 1))
    if victim == "worker":
        system.crash("w1")
    else:
        for kind in results:
            os.kill(int(lines(tmp_path / kind)[0].split()[0]), signal.SIGKILL)
    for kind, result in results.items():
        if kind in repeated:
            assert result.get(60) is True
        else:
            assert isinstance(result.get(60, propagate=False), WorkerLostError)
            until("the errback has run", lambda kind=kind: lines(tmp_path / kind)[1:] == ["WorkerLostError"])
    assert waiting.get(60) == 1


def test_the_example(tmp_path):
    def python(*words):
        with machine.popen([sys.executable, *words], stdout=subprocess.PIPE) as process:
            return process.communicate(timeout=100)[0]

    machine = Machine(tmp_path)
    shutil.copytree(ROOT / "examples/celery_shop", machine.folder, dirs_exist_ok=True)
    config = machine.folder / "dida.toml"
    config.write_text(f"ports = {free_port()}\nworker-nodes = 1\n{config.read_text()}")
    assert "2 passed" in python("-m", "pytest", "--disable-plugin-autoload", "-pdida.pytest_plugin")
    try:
        machine("up --detach")
        order = "from shop.tasks import place_order; print(place_order(['tea', 'cup']).get(60))"
        assert python("-c", order) == "paid 13\n"
        assert "shop.tasks.send_receipt" in machine("runs")
        assert "paid 13" in machine("""run '["tea", "cup"]' order""")
    finally:
        machine.power_off()


@pytest.mark.release
@pytest.mark.parametrize("package", ["", "from .celery import app"])
def test_up_ends_with_what_keeps_a_django_site_from_sending_its_tasks(tmp_path, package):
    files = {
        "dida.toml": '[app]\ndjango = "shop.settings"\ncelery = "shop.celery:app"',
        "shop/__init__.py": package,
        "shop/settings.py": "INSTALLED_APPS = ['shop']",
        "shop/celery.py": "from celery import Celery\napp = Celery()",
        "shop/tasks.py": "from celery import shared_task\n@shared_task\ndef job(): ...",
    }
    with running(write(tmp_path, files)) as text:
        end = text.partition("dida down stops the system.")[2]
    assert "warning: Celery: tasks are not sent to DIDA" in end
    assert ("shop.tasks.job is imported without the application" in end) == (not package)


@pytest.mark.release
def test_up_bounds_its_warnings_and_prints_them_even_if_it_fails(tmp_path):
    queues = "[kombu.Queue(f'{n}\\udcff', expires=1) for n in range(6)]"
    files = {
        "dida.toml": '[app]\ncelery = "shop:app"\n[schedules.x]\nevery = "1h"\noperators = "job"\nqueue = "mail"',
        "shop.py": f"import celery, kombu\napp = celery.Celery(task_queues={queues})",
    }
    status, text = dida(write(tmp_path, files), "up", *SMALL, "--ports", str(free_port()))
    dida(tmp_path, "down")
    assert status != 0
    assert "there is no queue mail" in text
    assert text.count("warning: Celery:") == 10
    assert "dida check lists 5 more warnings" in text


PERIODIC = """
import celery
app = celery.Celery(broker="dida://", task_serializer="pickle", accept_content=["pickle"], result_expires=None)
app.conf.broker_transport = "dida.celery:Transport"

@app.task(bind=True)
def tick(self, file):
    with open(file, "a") as log:
        print(self.request.id, self.request.delivery_info["routing_key"], file=log)

app.add_periodic_task(0.5, tick.s({!r}), name="tick", queue="mail")
"""


def test_up_takes_the_place_of_beat_until_an_entry_is_removed(tmp_path):
    file, project = tmp_path / "log", tmp_path / "project"
    project.mkdir()
    settings = '[app]\ncelery = "shop:app"\nbeat = true\nfork = true\n'
    source = PERIODIC.format(str(file))
    with running(write(project, {"dida.toml": settings, "shop.py": source})):
        until("it has run twice", lambda: len(lines(file)) > 1, 60)
        first, second = (line.split() for line in lines(file)[:2])
        assert first[0] != second[0] and first[1] == "mail"
        assert "shop:tick" in dida(project, "schedule", "list")[1]
        (project / "shop.py").write_text(source.partition("app.add_periodic_task")[0])
        until("it has ended", lambda: "shop:tick" not in dida(project, "schedule", "list")[1], 60)


DRAWN = """
import os, celery
app = celery.Celery(broker="dida://")
app.conf.broker_transport = "dida.celery:Transport"

class Locked(celery.Task):
    def apply_async(self, *args, **options):
        raise FileExistsError("already queued")

@app.task
def broken():
    raise ValueError("broken")

@app.task(base=Locked)
def locked():
    pass

drawn = 0.5 + os.getpid() % 100 / 1000
app.add_periodic_task(drawn, broken.s())
app.add_periodic_task(drawn, locked.s(), name="locked")
"""


def test_two_workers_send_entries_with_drawn_times_and_the_outcome_is_the_tasks(tmp_path):
    machine = Machine(tmp_path)
    nodes = f"ports = {free_port()}\nworker-nodes = 2\nstorage-nodes = 1"
    write(machine.folder, {"dida.toml": f'{nodes}\n[app]\ncelery = "shop:app"\nbeat = true\n', "shop.py": DRAWN})

    def failed_runs():
        schedules = json.loads(machine("schedule list -o json"))["schedules"]
        runs = [each["last_outcome_run"] for each in schedules if each["last_outcome"] == "failed"]
        return len(runs) == 2 and runs

    try:
        machine("up --detach --data data")
        until("both have failed", failed_runs, 60)
        dropped, broken = (machine.run(f"show {run}")[1] for run in failed_runs())
        assert "FileExistsError: already queued" in dropped and "tried" not in dropped
        assert "ValueError: broken" in broken
        assert machine.verdict().startswith("healthy")
    finally:
        machine.power_off()
