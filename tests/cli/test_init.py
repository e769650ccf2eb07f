"""`dida init` in new and in existing projects."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.machine.project.config import Project, load, resolved
from dida.machine.project.state import claim
from dida.protocols.wire.app import App
from dida.storage.disk.folder import DataFolder
from tests.support.apps import write

MANAGE = """
# os.environ.setdefault("DJANGO_SETTINGS_MODULE", "old.settings")
os.environ.setdefault(
    'DJANGO_SETTINGS_MODULE', 'mysite.settings.dev'
)
from django.core.management import execute_from_command_line
"""
VAGUE = "from django.core.management import execute_from_command_line"
PACKAGE = {"pyproject.toml": '[project]\nname = "My-Shop"'}
OPERATOR = "import dida\n@dida.operator\ndef job(): ..."


def init(folder):
    done = CliRunner().invoke(main, ["init", str(folder)])
    assert done.exit_code == 0, done.output
    resolved((project := load(folder / "dida.toml", Project)).app, folder)
    return project


def files_in(folder):
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("files", "app"),
    [
        ({"manage.py": MANAGE, ".env": ""} | PACKAGE, App(django="mysite.settings.dev", env_file=".env")),
        ({"manage.py": MANAGE, "src/main.js": ""}, App(django="mysite.settings.dev", path=(".",))),
        ({"manage.py": MANAGE, "src/polls/a.py": ""}, App(django="mysite.settings.dev", path=(".", "src"))),
        ({"src/manage.py": MANAGE} | PACKAGE, App(django="mysite.settings.dev")),
        ({"web/manage.py": MANAGE} | PACKAGE, App(django="mysite.settings.dev", path=("web",))),
        ({"manage.py": VAGUE, "config/settings.py": ""}, App(django="config.settings")),
        ({"manage.py": "import flask", "blog/__init__.py": ""}, App(("blog",))),
        ({"src/my_shop/web.py": "", "src/other/__init__.py": ""} | PACKAGE, App(("my_shop",))),
        ({"src/my_shop/web.py": "", "src/my_shop/tasks.py": ""} | PACKAGE, App(("my_shop.tasks",))),
        (
            {"a/tasks/x.py": OPERATOR, "a/jobs.py": OPERATOR, "a/web.py": "import dida", "operators/b.py": ""}
            | PACKAGE,
            App(("a.jobs", "a.tasks", "operators")),
        ),
        (
            {"a/__init__.py": "", "tests/__init__.py": OPERATOR, "a/test_b.py": OPERATOR, "src/x.c": ""} | PACKAGE,
            App(("a",), (".",)),
        ),
        (
            {"a/b.py": "@dida.task\ndef job(): ...", "a/c.py": "from dida import task"}
            | {"a/web.py": "from dida import task_options"}
            | PACKAGE,
            App(("a.b", "a.c")),
        ),
        ({"pyproject.toml": "not toml", "main.py": "", "env/pyvenv.cfg": "", "env/tasks.py": ""}, App(("tasks",))),
    ],
)
def test_an_existing_project_gets_only_settings_that_fit(tmp_path, monkeypatch, files, app):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    assert init(write(tmp_path, files)).app == app
    assert files_in(tmp_path) == {*files, "dida.toml", ".gitignore"}
    assert (tmp_path / ".gitignore").read_text() == ".dida\n/data\ndida.env\n"


def test_django_without_settings_is_refused_before_anything_is_written(tmp_path, monkeypatch):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    done = CliRunner().invoke(main, ["init", str(write(tmp_path, {"manage.py": VAGUE}))])
    assert (done.exit_code, "set DJANGO_SETTINGS_MODULE" in done.output, files_in(tmp_path)) == (2, True, {"manage.py"})


def test_the_users_own_data_and_gitignore_stay(tmp_path):
    write(tmp_path, PACKAGE | {"data/prices.csv": ""})
    (tmp_path / ".gitignore").write_bytes(b".dida/\r\n*.log")
    assert init(tmp_path).data == "dida-data"
    assert (tmp_path / ".gitignore").read_bytes() == b".dida/\r\n*.log\r\n/dida-data\r\ndida.env\r\n"
    again = CliRunner().invoke(main, ["init", str(tmp_path)])
    assert (again.exit_code, "dida.toml exists already" in again.output) == (2, True)


def test_a_new_project_imports_its_operators_and_keeps_the_records_that_are_there(tmp_path):
    DataFolder(str(tmp_path / "data" / "s1"), "storage", "s1").close()
    project = init(write(tmp_path, {"src/main.c": ""}))
    assert (project.app, project.data) == (App(("operators",), (".",)), "data")
    assert {".dida", "/data", ".env"} <= set((tmp_path / ".gitignore").read_text().split())


def test_a_system_setting_that_was_appended_is_told_where_to_go(tmp_path):
    init(tmp_path)
    with (config := tmp_path / "dida.toml").open("a") as file:
        file.write("ports = 9000\n")
    assert "move it above the first table" in CliRunner().invoke(main, ["check", str(config)]).output


def test_a_django_site_is_told_about_tasks(tmp_path):
    done = CliRunner().invoke(main, ["init", str(write(tmp_path, {"manage.py": MANAGE}))])
    assert '"BACKEND": "dida.django.Backend"' in done.output
    assert done.output.partition(f"cd {tmp_path}")[2].split()[0] == "@task"


def test_a_django_site_in_src_is_found(tmp_path):
    assert init(write(tmp_path, {"src/manage.py": MANAGE})).app.django == "mysite.settings.dev"


@pytest.mark.parametrize(
    ("files", "advice"),
    [({"here/manage.py": ""}, "run dida init"), ({"dida.toml": "", "here/a.py": ""}, "run dida up in")],
)
def test_a_system_without_the_projects_code_gets_a_warning(tmp_path, monkeypatch, files, advice):
    monkeypatch.chdir(write(tmp_path, files) / "here")
    DataFolder("node", "storage", "s1").close()  # this is refused as --data, so that no system starts
    assert advice in CliRunner().invoke(main, ["up", "--data", "node"]).output


@pytest.mark.parametrize("command", ["down", "restart"])
def test_a_subdirectory_is_told_where_the_system_runs(tmp_path, monkeypatch, command):
    init(tmp_path)
    monkeypatch.chdir(tmp_path / "operators")
    with claim(tmp_path / ".dida"):
        assert f"one is in {tmp_path}:" in CliRunner().invoke(main, [command]).output


def test_a_new_project_is_small_and_suggests_backups(tmp_path):
    project = init(tmp_path)
    assert (project.storage_nodes, project.worker_nodes, project.backup) == (1, 1, None)
    assert "# [backup]\n# to = " in (tmp_path / "dida.toml").read_text()
    assert (Project().storage_nodes, Project().worker_nodes) == (3, 2)


def test_the_dashboard_moves_when_its_line_is_uncommented(tmp_path):
    assert init(tmp_path).http is None
    config = tmp_path / "dida.toml"
    config.write_text(config.read_text().replace("# http = ", "http = "))
    assert load(config, Project).http == 8081


def test_a_celery_application_gets_a_forked_pool(tmp_path):
    assert init(write(tmp_path, {"jobs.py": "from celery import Celery\napp = Celery()"})).app.fork


@pytest.mark.parametrize("pool", ["threads", "gevent", "celery.concurrency.thread:TaskPool"])
def test_a_thread_pool_is_not_forked(tmp_path, pool):
    source = f'from celery import Celery\napp = Celery()\napp.conf.worker_pool = "{pool}"'
    assert not init(write(tmp_path, {"jobs.py": source})).app.fork


@pytest.mark.parametrize(
    ("named", "exported", "expected"),
    [("jobs.settings", "", "jobs.settings"), ("jobs.settings", "mine", "mine"), ("gone", "", "mysite.settings.dev")],
)
def test_the_settings_of_the_celery_module_come_before_those_of_manage(
    tmp_path, monkeypatch, named, exported, expected
):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", exported)
    source = f'from celery import Celery\nos.environ.setdefault("DJANGO_SETTINGS_MODULE", "{named}")\napp = Celery()'
    files = {"manage.py": MANAGE, "jobs/celery.py": source, "jobs/settings.py": "DEBUG = False"}
    assert init(write(tmp_path, files)).app.django == expected


@pytest.mark.parametrize(
    ("named", "env", "expected"),
    [
        (["jobs.prod"], "", "jobs.prod"),
        (["jobs.prod", "jobs.dev"], "", "mysite.settings.dev"),
        (["jobs"], "", "mysite.settings.dev"),
        (["jobs.prod"], "DJANGO_SETTINGS_MODULE=jobs.dev", "mysite.settings.dev"),
    ],
)
def test_other_settings_than_those_of_manage_are_announced_and_never_guessed(
    tmp_path, monkeypatch, named, env, expected
):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    lines = [f'os.environ.setdefault("DJANGO_SETTINGS_MODULE", "{name}")' for name in named]
    files = {"manage.py": MANAGE, ".env": env, "jobs/__init__.py": "", "jobs/prod.py": "A = 1", "jobs/dev.py": "A = 2"}
    write(tmp_path, files | {"jobs/celery.py": "\n".join(["from celery import Celery", *lines, "app = Celery()"])})
    output = CliRunner().invoke(main, ["init", str(tmp_path)]).output
    assert load(tmp_path / "dida.toml", Project).app.django == expected
    assert ("although manage.py uses" in output) == (expected == "jobs.prod")
