"""`dida init --celery` replaces a `dida.toml` only if nobody has edited it."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.machine.project.config import Project, load
from tests.support.apps import write

CONFIG = Path("dida.toml")
EARLIER = sorted((Path(__file__).parent / "init_files").glob("*.toml"))
JOBS = "from celery import Celery\napp = Celery()"
MANAGE = 'os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site.settings")'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)


def init(*flags):
    return CliRunner().invoke(main, ["init", *flags])


def replaced():
    done = init("--celery", "installed:app")
    assert (done.exit_code, "replaced dida.toml" in done.output) == (0, True), done.output
    project = load(CONFIG, Project)
    assert (project.app.celery, project.app.defaults) == ("installed:app", "")
    return project


@pytest.mark.parametrize(
    ("files", "flags"),
    [
        ({}, []),
        ({"src/main.c": ""}, []),
        ({}, ["--celery", "misspelt:app"]),
        ({"pyproject.toml": "", ".env": ""}, []),
        ({"pyproject.toml": "", "shop/__init__.py": ""}, []),
        ({"manage.py": MANAGE}, []),
        ({"jobs.py": JOBS}, []),
        ({"jobs.py": JOBS + '\napp.conf.worker_pool = "solo"'}, []),
    ],
)
def test_an_untouched_file_is_replaced(tmp_path, files, flags):
    write(tmp_path, files)
    assert init(*flags).exit_code == 0
    before = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and path != CONFIG}
    replaced()
    assert {path: path.read_bytes() for path in before} == before


def test_the_application_may_have_been_written_since(tmp_path):
    write(tmp_path, {"pyproject.toml": ""})
    init()
    write(tmp_path, {"jobs.py": JOBS, ".env": ""})
    assert replaced().app.env_file == ".env"


@pytest.mark.parametrize("earlier", EARLIER, ids=lambda path: path.stem)
def test_the_file_of_an_earlier_release_is_replaced_and_its_storage_stays(earlier):
    CONFIG.write_text(earlier.read_text())
    assert replaced().storage_nodes == load(earlier, Project).storage_nodes


def test_the_data_directory_stays(tmp_path):
    init()
    write(tmp_path, {"data/unknown": ""})
    assert replaced().data == "data"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("worker-nodes = 1", "worker-nodes = 2"),
        ("storage-nodes = 1", "storage-nodes = 3"),
        ('data = "data"', 'data = "/srv/dida"'),
        ("# http", "http"),
        ("[app]\n", "[app]\n# my note\n"),
        ("[app]\n", '[app]\nmodules = ["mine"]\n'),
        ("[app]\n", '[app]\npath = ["lib"]\n'),
        ("[app]\n", '[app]\nsetup = "jobs:prepare"\n'),
        ("[app]\n", '[app]\ndjango = "mine.settings"\n'),
        ("fork = true\n", ""),
        ("fork = true\n", 'fork = true\ndefaults = "0.6"\n'),
        ("# env-file", "env-file"),
        ("[app]", "[app"),
    ],
)
def test_an_edited_file_stays(tmp_path, old, new):
    write(tmp_path, {"jobs.py": JOBS})
    init()
    CONFIG.write_text(edited := CONFIG.read_text().replace(old, new))
    done = init("--celery", "installed:app")
    assert (done.exit_code, CONFIG.read_text()) == (2, edited)
    assert 'set celery = "installed:app" under [app]' in done.output


def test_the_file_stays_if_the_new_name_is_invalid():
    init()
    before = CONFIG.read_text()
    assert (init("--celery", "shop/celery.py").exit_code, CONFIG.read_text()) == (2, before)
