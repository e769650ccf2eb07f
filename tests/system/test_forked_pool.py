"""With `fork = true`, one parent imports the application and forks its runners."""

import os
import shutil
import signal

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError, WorkerLostError

from dida.client.sending import shared
from tests.support.apps import System, is_alive, parent_of, runners, write
from tests.support.buckets import FakeS3, error
from tools.harness.nodes import ROOT, until

CONFIG = '[app]\ncelery = "forked_app"\ndjango = "settings"\nfork = true\n'
SETTINGS = 'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}}'


class Site:
    def __init__(self, system):
        self.system = system
        self.folder = write(system.folder, {"dida.toml": CONFIG, "settings.py": SETTINGS})
        shutil.copy(ROOT / "tests/support/forked_app.py", self.folder)
        system.scheduler.wait_ready()
        self.worker = system.worker(more={"SCHEDULER": system.url})
        self.when_ready = self.events()
        url = f"dida://{system.url}"
        self.app = Celery(broker=url, backend=url, set_as_current=False, fixups=[])
        self.app.conf.broker_transport = "dida.celery:Transport"

    def send(self, name, *arguments):
        return self.app.send_task(name, arguments)

    def events(self):
        return (self.folder / "events").read_text().split()[::2]

    def parent(self):
        """Return the parent's pid, once any that a save has replaced has ended."""

        def only_parent():
            pids = [pid for pid in runners(self.worker) if parent_of(pid) == self.worker.pid]
            return len(pids) == 1 and pids[0]

        return until("there is one parent", only_parent, 10)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with System(tmp_path_factory.mktemp("forked")) as system:
        yield Site(system)
        shared.close_all()


def test_a_ready_worker_has_one_import_and_a_warm_pool(site):
    assert site.when_ready[:4] == ["import", "celeryd_init", "worker_init", "celeryd_after_setup"]
    assert sorted(site.when_ready[4:8]) == ["worker_before_create_process"] * 2 + ["worker_process_init"] * 2
    until("the parent has heard of it", lambda: site.events()[8:9] == ["worker_ready"])
    assert "plugin" in site.system.cli("operators").stdout
    assert len(runners(site.worker)) == 3
    assert len(os.listdir(f"/proc/{site.parent()}/task")) == 1


def test_a_task_that_is_registered_in_worker_init_runs(site):
    assert site.send("plugin").get(20) == "hello"


def test_replacements_take_over_an_index_and_import_nothing(site):
    before = len(site.events())
    results = [site.send("index") for _ in range(12)]
    assert {each.get(20) for each in results} == {0, 1}
    assert site.send("new_modules").get(20) == []
    assert not {"import", "worker_init", "atexit"} & set(site.events()[before:])


def test_children_do_not_share_the_connections_of_the_parent(site):
    results = [site.send("use_connections") for _ in range(4)]
    tables, counts = zip(*(each.get(20) for each in results), strict=True)
    assert not any(tables)
    assert sorted(count for each in counts for count in each) == list(range(1, 21))


def test_a_program_outlives_the_replacement_of_its_process(site):
    pid = site.send("launch").get(20)
    until("it is replaced", lambda: pid not in runners(site.worker))
    (site.folder / "go").touch()
    until("the program has finished", (site.folder / "uploaded").exists)


def test_sigterm_ends_a_task(site):
    with pytest.raises(WorkerLostError):
        site.send("terminated").get(20)


def test_a_revocation_leaves_no_runner_with_threads(site):
    imports = site.events().count("import")
    result = site.send("early", "revoked")
    until("it has begun", (site.folder / "revoked").exists)
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(20)
    until("only the parent and the pool are left", lambda: len(runners(site.worker)) == 3)
    assert site.events().count("import") == imports


def test_a_slow_command_runs_in_the_parent_and_holds_up_no_task(site):
    """Its fresh interpreters import the application, perhaps late. The next test ends them before imports count."""
    assert site.app.control.broadcast("hold_lock", {"until": "released"}, reply=True, timeout=0.1) == []
    until("it has begun", lambda: "command" in site.events())
    results = [site.send("take_lock") for _ in range(3)]  # the third needs a new process
    assert [each.get(60) for each in results] == [True] * 3
    (site.folder / "released").touch()
    (reply,) = site.app.control.broadcast("hold_lock", {"until": "released"}, reply=True, timeout=60)
    assert list(reply.values()) == [{"ok": site.parent()}]
    assert site.events().count("command") == 2
    (stats,) = site.app.control.inspect().stats().values()
    assert (stats["pid"], stats["total"]["take_lock"], stats["pool"]["max-concurrency"]) == (site.worker.pid, 3, 2)
    for _ in range(4):  # this uses up the processes that were not forked
        site.send("index").get(60)


def test_a_killed_parent_counts_as_a_lost_worker(site):
    early, late = site.send("early", "early"), site.send("late", "late")
    until("both have begun", lambda: (site.folder / "early").exists() and (site.folder / "late").exists())
    old = runners(site.worker)
    os.kill(site.parent(), signal.SIGKILL)
    assert late.get(30) == "again"
    with pytest.raises(WorkerLostError, match="parent"):
        early.get(30)
    assert not any(map(is_alive, old))


@pytest.mark.release
def test_a_task_that_is_sent_during_a_broken_save_runs_after_the_repair(site):
    before = site.worker.status()
    write(site.folder, {"settings.py": "def broken("})
    result = site.send("plugin")
    until("it has met the error", lambda: any(site.worker.status()[it] > before[it] for it in ("retried", "failed")))
    write(site.folder, {"settings.py": SETTINGS})
    assert result.get(30) == "hello"


def test_a_save_costs_one_import_until_reloading_is_turned_off(site):
    imports = site.events().count("import")
    old = site.parent()
    for files in ({"dida.toml": CONFIG + "reload = false"}, {"settings.py": SETTINGS + "\n"}):
        write(site.folder, files)
        site.send("index").get(30)
        assert site.events().count("import") == imports + 1
    until("the old parent has ended", lambda: not is_alive(old))


def test_a_deployment_is_forked_too(site):
    deployed = site.system.cli("deploy")
    assert deployed.returncode == 0, deployed.stderr
    assert sum(bool(each["code"]) for each in site.worker.status()["runners"]) == 3
    imports = site.events().count("import")
    assert site.send("plugin").get(20) == "hello"
    assert site.events().count("import") == imports


def test_the_signals_of_a_shutdown_come_in_the_order_of_celery(tmp_path):
    with System(tmp_path) as system:
        site = Site(system)
        pids = runners(site.worker)
        os.kill(site.worker.pid, signal.SIGTERM)
        until("all have ended", lambda: not any(map(is_alive, pids)))
    assert site.events()[9:] == ["worker_shutting_down", *["worker_process_shutdown"] * 2, "worker_shutdown", "atexit"]


SLOW_FLUSH = """
import os, time, celery

app = celery.Celery(broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_concurrency=1, worker_max_tasks_per_child=1)
wanted = []

@app.task(name="flush_slowly")
def flush_slowly(name, seconds):
    wanted.append((name, seconds))

@celery.signals.worker_process_shutdown.connect
def flush(**_):
    for name, seconds in wanted:
        time.sleep(seconds)
        open(name, "w").close()
"""


@pytest.mark.long
@pytest.mark.parametrize("fork", ["true", "false"])
def test_a_process_has_the_drain_time_to_end_and_a_kill_is_logged(tmp_path, fork):
    write(tmp_path, {"dida.toml": f'[app]\ncelery = "jobs"\nfork = {fork}', "jobs.py": SLOW_FLUSH})
    with System(tmp_path) as system:
        worker = system.worker("--drain", 12)
        url = f"dida://{system.url}"
        app = Celery(broker=url, backend=url, set_as_current=False, fixups=[])
        app.conf.broker_transport = "dida.celery:Transport"
        app.send_task("flush_slowly", ("replaced", 8)).get(30)
        until("it has flushed", (tmp_path / "replaced").exists, 30)
        app.send_task("flush_slowly", ("never", 1000)).get(30)
        until("the kill is logged", lambda: "has not ended after 12 s" in worker.output)
        write(tmp_path, {"jobs.py": SLOW_FLUSH.replace("per_child=1", "per_child=100")})
        app.send_task("flush_slowly", ("stopped", 8)).get(30)
        os.kill(worker.pid, signal.SIGTERM)
        until("it has flushed", (tmp_path / "stopped").exists, 30)
    shared.close_all()


def test_failed_starts_are_reported_and_an_imported_reactor_still_works(tmp_path):
    steps = """
import dida, os
from twisted.internet import reactor, task

@dida.operator(loop="twisted")
async def pause() -> int:
    return await task.deferLater(reactor, 0.01, lambda: 7)

@dida.operator(isolation="pool")
def pooled() -> None: ...
"""
    write(tmp_path, {"dida.toml": '[app]\nmodules = ["steps"]\nfork = true', "steps.py": "1 / 0"})
    with System(tmp_path) as system:
        worker = system.worker("--processes", 1)
        assert "steps.py line 1: ZeroDivisionError" in worker.status()["app_problem"]
        for hook, status in (("before", 3), ("after_in_child", 4)):
            write(tmp_path, {"steps.py": f"{steps}os.register_at_fork({hook}=lambda: os._exit({status}))"})
            until("it is reported", lambda status=status: f"status {status}" in worker.status().get("app_problem", ""))
        write(tmp_path, {"steps.py": steps})
        with system.connect() as d:
            assert d.call("pause") == 7


def test_children_can_use_s3_after_their_parent_has(tmp_path):
    pytest.importorskip("obstore")
    steps = """
import dida, pytest
from dida.blobs.objects import UPLOAD_PART_BYTES, Bucket
from dida.blobs.store import FileStore
from dida.errors import Unavailable

store = FileStore(Bucket("s3://media"))
reference = store.put_file([bytes(UPLOAD_PART_BYTES), b"end"], "")
assert store.open(reference).read().endswith(b"end")
with pytest.raises(Unavailable):
    Bucket("s3://forbidden").touch("a")

@dida.operator(isolation="pool")
def read() -> str:
    return store.open(reference).read()[UPLOAD_PART_BYTES:].decode()
"""
    write(tmp_path, {"dida.toml": '[app]\nmodules = ["steps"]\nfork = true', "steps.py": steps})
    with FakeS3() as s3, System(tmp_path) as system:
        s3.refusal = lambda request: error(403, "AccessDenied") if "forbidden" in request.key else None
        s3.listen()
        worker = system.worker("--processes", 1, more=s3.variables | {"NO_PROXY": "127.0.0.1"})
        assert not worker.status().get("app_problem")
        with system.connect() as d:
            assert d.call("read") == "end"


def test_a_child_can_print_if_a_thread_of_its_parent_was_printing(tmp_path):
    steps = """
import dida, os, sys, threading

writing, forked = threading.Event(), threading.Event()
raw = sys.__stdout__.buffer.raw

def write_slowly(data):
    del raw.write
    writing.set()
    forked.wait()
    return raw.write(data)

def start_printing():
    writing.clear()
    forked.clear()
    raw.write = write_slowly
    threading.Thread(target=print, args=["parent"]).start()
    writing.wait()

os.register_at_fork(before=start_printing, after_in_parent=forked.set)

@dida.operator(isolation="pool", timeout=3)
def greet() -> int:
    return sys.__stdout__.write("child\\n")
"""
    write(tmp_path, {"dida.toml": '[app]\nmodules = ["steps"]\nfork = true', "steps.py": steps})
    with System(tmp_path) as system:
        system.worker("--processes", 1)
        with system.connect() as d:
            assert d.call("greet") == 6
