"""A Django project on DIDA. Django is never set up in this process: the project's own tests run in another one."""

import json
import shutil
import subprocess
import sys
from collections import Counter

import pytest

import dida
from dida.errors import BadRequest
from tests.support.apps import System, write
from tests.support.postgres import Postgres
from tests.system.support.django import python
from tools.harness.nodes import ROOT, environment, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="the project connects without TLS")


def site_in(folder, databases=None):
    """Copy the project, and return the environment that it needs."""
    shutil.copytree(ROOT / "tests/support/django_site", folder, dirs_exist_ok=True)
    sqlite = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/db.sqlite3"}}
    return {"DATABASES": json.dumps(databases or sqlite)}


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    more = site_in(folder := tmp_path_factory.mktemp("site"))
    assert python(folder, more, "-m", "django", "migrate", "--run-syncdb")[0] == 0
    return folder, more


@pytest.fixture(scope="module")
def system(variables):
    with System(variables[0]) as made:
        made.worker("--app", "dida.toml", more=variables[1])
        yield made


@pytest.mark.parametrize("file", ["with_a_system.py", "with_dida_client.py"])
@pytest.mark.essential
def test_the_tests_of_the_project(system, variables, file):
    main = "import django, pytest, sys; django.setup(); sys.exit(pytest.main())"
    options = ["-q", "--disable-plugin-autoload", "-pdida.pytest_plugin", "-pno:cacheprovider"]
    options += ["-odida_connect=real"] * (file == "with_a_system.py")
    status, output = python(system.folder, {**variables[1], "DIDA_URL": system.url}, "-c", main, *options, file)
    assert status == 0, output


@pytest.mark.release
def test_dida_client_sets_django_up_if_nobody_has(variables, tmp_path):
    site_in(tmp_path)
    code = "import dida.testing, os; del os.environ['DJANGO_SETTINGS_MODULE']"
    call = "print(dida.testing.local_client().call('welcome', 'Ada'))"
    assert python(tmp_path, variables[1], "-c", f"{code}; {call}")[1].startswith("Hello Ada Hello Ada\n")


@pytest.mark.release
def test_a_task_has_no_time_limit(variables):
    code = """
import os
from dida.worker.runner.code.source import App, CodeSource
from dida.worker.runner.policy import policy_of
code = CodeSource(os.getcwd(), App(path=(".",), django="mysite.settings")).open()
print(policy_of(code.find("same"), None).timeout == 30)
"""
    assert python(*variables, "-c", code)[1].split() == ["False"]


def test_a_sender_that_knows_a_task_by_its_former_name_still_reaches_it(system, variables):
    """The workers call it by its path, since another app has a task of that name."""
    code = """
import dida, django
django.setup()
from dida.django import registry
from shop.tasks import clean_up
registry._shared_names = set
run = dida.connect().find(clean_up.enqueue().id)
print(run.outcome(60).steps[0].operator)
"""
    _, output = python(system.folder, {**variables[1], "DIDA_URL": system.url}, "-c", code)
    assert output.split()[0] == "shop_tasks_clean_up", output


@pytest.mark.parametrize(
    ("task", "how", "error"),
    [
        ("ends_badly", "late", "TimeoutError"),
        ("ends_badly", "hang", "TimeoutError"),
        ("ends_badly_async", "late", "TimeoutError"),
        ("ends_badly_async", "wait", "TimeoutError"),
        ("ends_badly_async", "hang", "TimeoutError"),
        ("ends_badly_isolated", "hang", "TimeoutError"),
        ("crashes", "crash", "ChildProcessError"),
        ("crashes_isolated", "crash", "ChildProcessError"),
    ],
)
def test_task_finished_says_how_each_attempt_has_ended(system, tmp_path, task, how, error):
    """It is sent once, even if a task that hung returns in the end. Its receiver can use the database."""
    file = tmp_path / "signals"
    file.touch()
    with system.connect() as d:
        with pytest.raises(dida.RunFailed):
            d.call(task, str(file), how)
        attempts = file.read_text().count("RUNNING")
        until("the signal is sent", lambda: file.read_text().count("\n") >= 2 * attempts)
        (tmp_path / "signals.release").touch()
        assert d.call("same", 1) == 1
    assert attempts
    assert Counter(file.read_text().splitlines()) == {"RUNNING": attempts, f"FAILED builtins.{error}": attempts}


@pytest.mark.parametrize("task", ["ends_badly", "ends_badly_async"])
def test_a_task_that_asks_for_a_retry_has_not_finished(system, tmp_path, task):
    with system.connect() as d:
        d.call(task, str(tmp_path / "signals"), "retry")
    assert (tmp_path / "signals").read_text().split() == ["RUNNING", "RUNNING", "SUCCESSFUL"]


def test_tasks_reuse_cache_backends_but_never_share_one(system):
    """A backend holds the connections to its cache server."""
    with system.connect() as d:
        assert len({d.call(task) for task in ["cache_backend", "cache_backend_async"] * 10}) == 1
        runs = [d.submit("cache_backend", True) for _ in range(3)]
        assert len({run.value() for run in runs}) == 3


TASK = "from mysite.tasks_api import task\nimport dida\n"
LOGGING = {"version": 1, "handlers": {"file": {"class": "logging.FileHandler", "filename": "logs/site.log"}}}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, "dida.toml: ok"),
        (
            {"blog/tasks/new.py": TASK + "import nothing_here\n@task\ndef new(): ..."},
            "blog/tasks/new.py line 3: ModuleNotFoundError",
        ),
        ({"blog/models.py": "1 / 0"}, "blog/models.py line 1: ZeroDivisionError"),
        ({"mysite/settings.py": "INSTALLED_APPS = ['shopp']"}, "dida.toml line 2: [app] django: ModuleNotFoundError"),
        (
            {"mysite/settings.py": f"LOGGING = {LOGGING}"},
            "Unable to configure handler 'file': FileNotFoundError: [Errno 2] No such file or directory: 'logs/",
        ),
        (
            {"blog/apps.py": "raise ValueError('Unable to') from KeyError()"},
            "blog/apps.py line 1: ValueError: Unable to",
        ),
        ({"blog/tasks/new.py": TASK + "@task(queue_name='x')\ndef new(): ..."}, "blog/tasks/new.py line 3: Invalid"),
        (
            {"blog/tasks/new.py": TASK + "@dida.operator\ndef same(): ..."},
            "same is defined in blog/tasks/new.py line 3 and in shop/tasks.py line",
        ),
        (
            {"blog/tasks/new.py": TASK + "@task\n@dida.operator\ndef new(ctx): ..."},
            "blog/tasks/new.py line 3: the task new cannot use ctx",
        ),
        (
            {"dida.toml": '[app]\ndjango="mysite.settings"\n[schedules.a]\nevery="1h"\noperators=["greet"]\ninput=[]'},
            "the input does not fit greet(name: str",
        ),
    ],
)
def test_dida_check(tmp_path, files, expected):
    more = site_in(tmp_path)
    status, output = python(write(tmp_path, files), more, "-m", "dida.cli.main", "check", "dida.toml")
    lines = [line for line in output.splitlines() if not line.startswith(("waiting  for the import", "dida: note: "))]
    assert (bool(status), expected in output, len(lines)) == (bool(files), True, 1), output


def test_dida_check_notices_that_the_backend_is_not_set(tmp_path):
    files = {
        "dida.toml": '[app]\ndjango = "settings"',
        "settings.py": "INSTALLED_APPS = ['shop']",
        "shop/tasks.py": "from django_tasks import task\n@task\ndef job(): ...",
    }
    assert "tasks are not sent to DIDA" in python(write(tmp_path, files), {}, "-m", "dida.cli.main", "check")[1]


def test_operators_need_no_tasks_api(tmp_path):
    files = {
        "dida.toml": '[app]\ndjango = "settings"',
        "settings.py": "import sys\nsys.modules['django.tasks'] = sys.modules['django_tasks'] = None\n"
        "INSTALLED_APPS = ['shop']",
        "shop/tasks.py": "import dida\n@dida.operator\ndef job(): ...",
    }
    assert python(write(tmp_path, files), {}, "-m", "dida.cli.main", "check", "shop/tasks.py")[1].endswith("ok, job\n")


@pytest.mark.parametrize("name", ["BASE / 'db.sqlite3'", "f'file:{BASE.parent}/db.sqlite3?mode=rwc'"])
def test_a_database_inside_the_bundle_is_refused(system, tmp_path, name):
    site_in(tmp_path)
    with (tmp_path / "mysite/settings.py").open("a") as settings:
        settings.write("from pathlib import Path\nBASE = Path(__file__).resolve().parent.parent\n")
        settings.write(f"DATABASES['logs'] = {{'ENGINE': 'django.db.backends.sqlite3', 'NAME': {name}}}\n")
    text = r"mysite/settings.py line \d+: the database 'logs' \(db.sqlite3\) would lie inside .* absolute path"
    with system.connect() as d:
        with pytest.raises(BadRequest, match=text):
            d.deploy(tmp_path)
        assert not d.deployments()


WEB = """
import sys, django, dida
django.setup()
from django.conf import settings
settings.TASKS["default"]["OPTIONS"] = {"timeout": 1}
from shop.tasks import same
for line in sys.stdin:
    try:
        print(same.enqueue(1).id, flush=True)
    except dida.DidaError as problem:
        print(type(problem).__name__, problem, flush=True)
"""


@pytest.mark.release
def test_a_web_process_outlives_its_system(tmp_path):
    """It follows the record of `dida up` to other ports, and says when a task may have been stored."""
    more = site_in(tmp_path) | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", WEB], cwd=tmp_path, env=environment(more), **pipes) as web:

        def enqueue():
            print(file=web.stdin, flush=True)
            return web.stdout.readline()

        for _ in range(2):
            with System(tmp_path) as system:
                write(tmp_path, {".dida/system.json": json.dumps({"urls": [system.url]})})
                until("it is accepted", lambda: enqueue().startswith("r"))
                system.scheduler.pause()
                assert "may still run" in enqueue()
            assert enqueue().startswith("Unavailable unavailable: cannot enqueue shop.tasks.same: DIDA is not")


def test_a_task_enqueues_on_the_system_of_its_worker(tmp_path):
    """Also where the worker has neither the project nor DIDA_URL."""
    more = site_in(tmp_path / "project", {"default": {}})
    with System(tmp_path) as system, system.connect() as d:
        system.worker(more=more)
        d.deploy(tmp_path / "project")
        assert d.find(d.call("nested", 7)).value() == 7


KINDS = ("in_thread", "thread_sensitive", "in_executor", "on_reactor", "under_asyncio_run", "under_async_to_sync")


def test_no_step_gets_a_connection_that_a_restart_of_postgresql_has_ended(tmp_path):
    """Whatever the settings and the thread. Persistent connections are reused, and no step sees another's queries."""
    pytest.importorskip("psycopg_pool")
    with Postgres() as server, System(tmp_path) as system, system.connect() as d:
        base = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
        base |= {"HOST": "127.0.0.1", "PORT": server.port}
        databases = {
            "default": base,
            "forever": base | {"CONN_MAX_AGE": None},
            "minutes": base | {"CONN_MAX_AGE": 600},
            "pooled": base | {"OPTIONS": {"pool": {"min_size": 12}}},
        }
        system.worker("--app", "dida.toml", more=site_in(tmp_path, databases))

        def query(kind, alias, count=8, seconds=0.05):
            return [run.value() for run in [d.submit(kind, alias, seconds) for _ in range(count)]]

        for alias in databases:
            assert {logged for kind in KINDS for logged, _ in query(kind, alias)} == {0}
        assert len({pid for _ in range(40) for _, pid in query("in_thread", "forever", 1, 0)}) < 40
        server.restart()
        query("in_thread", "pooled", 1)  # alone with twelve dead connections
        for alias in databases:
            assert {logged for kind in KINDS for logged, _ in query(kind, alias)} == {0}
