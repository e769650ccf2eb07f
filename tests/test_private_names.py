"""The private names of other libraries that the adapters use are listed, exist, and are missed when they are gone."""

import ast
import re
import sys
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner

import dida
from dida.base import private_names
from dida.base.private_names import TESTED_VERSIONS, library_warnings
from dida.celery import private_names as of_celery
from dida.cli.main import main
from dida.django import private_names as of_django
from dida.sql import private_names as of_sql
from tests.support.apps import System, write

LISTS = {"celery": of_celery.NAMES, "django": of_django.NAMES, "sql": (*of_sql.SQLALCHEMY, *of_sql.DJANGO)}
ABSENT = {name for name in ("pg8000", "mariadb", "mysql") if find_spec(name) is None}
"""The database drivers that are not development dependencies, unless they are installed anyway."""
ALL = list(dict.fromkeys(each for names in LISTS.values() for each in names if each.library not in ABSENT))
OF_PYTHON = {"_getframe", "_get_running_loop", "_default_executor", "_replace", "_asdict"}
PACKAGE = Path(dida.__file__).parent


@pytest.mark.parametrize("private", ALL, ids=lambda each: f"{each.module}.{each.name}")
def test_a_name_exists_and_its_loss_is_reported(private, monkeypatch):
    pytest.importorskip(private.library)
    if private_names._version(private.library) < private.since:
        assert library_warnings([private]) == []
        return
    assert private.exists()
    if private.is_assigned:
        private = private._replace(name=f"{private.name}_renamed")
    else:
        *path, name = private.name.split(".")
        owner = import_module(private.module)
        owners = getattr(owner, path[0]).__mro__ if path else [owner]
        for each in owners:
            if name in vars(each):
                monkeypatch.delattr(each, name)
        if not path and hasattr(owner, "__getattr__"):
            monkeypatch.delattr(owner, "__getattr__")
    (warning,) = (text for text in library_warnings([private]) if "untested" not in text)
    assert f"lacks {private.module}.{private.name}," in warning and private.purpose in warning


def private_words(tree):
    """Yield the private attributes that a module uses, by name or through getattr, and those that it imports."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            yield node.attr
        elif isinstance(node, ast.keyword) and node.arg:
            yield node.arg
        elif isinstance(node, ast.alias):
            yield node.name
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "hasattr", "setattr"):
            yield str(getattr(node.args[1], "value", ""))


@cache
def own_words():
    source = "\n".join(file.read_text() for name in LISTS for file in (PACKAGE / name).rglob("*.py"))
    found = re.findall(
        r"def (_\w+)|self\.(_\w+)(?::[^=\n]+)?(?:, self\.\w+)* = |, self\.(_\w+) = |\n *(_\w+) = ", source
    )
    return {word for groups in found for word in groups}


@pytest.mark.parametrize("adapter", LISTS)
def test_the_list_of_an_adapter_is_complete(adapter):
    files = (PACKAGE / adapter).rglob("*.py")
    used = {word for file in files for word in private_words(ast.parse(file.read_text())) if re.match("_[a-z]", word)}
    listed = {word for each in LISTS[adapter] for word in f"{each.module}.{each.name}".split(".")}
    assert used - own_words() - OF_PYTHON - listed == set()


@pytest.mark.parametrize("library", TESTED_VERSIONS)
def test_only_another_major_or_minor_version_is_untested(library, monkeypatch):
    module = pytest.importorskip(library)
    names = [each for each in ALL if each.library == library and not each.since]
    assert library_warnings(names) == [], "once the tests pass with this version, add it to TESTED"
    major, minor = TESTED_VERSIONS[library][1]
    monkeypatch.setattr(module, "__version__", f"{major}.{minor}.99")
    assert library_warnings(names) == []
    for version in (f"{major}.{minor + 1}.0rc1", f"{major + 1}.0"):
        monkeypatch.setattr(module, "__version__", version)
        (warning,) = library_warnings(names)
        assert warning.startswith(f"{library} {version} is untested")


def test_a_library_that_the_application_does_not_use_is_not_imported(monkeypatch):
    monkeypatch.delitem(sys.modules, "aiomysql", raising=False)
    assert library_warnings([private_names.PrivateName("aiomysql", "_gone", "nothing")]) == []
    assert "aiomysql" not in sys.modules


JOBS = """
import celery, celery.worker.request, django, sqlalchemy.orm, dida.sql
app = celery.Celery(broker="dida://", broker_transport="dida.celery:Transport", fixups=[])
db = dida.sql.SQLAlchemy(sqlalchemy.orm.sessionmaker(sqlalchemy.create_engine("sqlite:///db")))
dida.sql.tables(metadata := sqlalchemy.MetaData())
metadata.create_all(sqlalchemy.create_engine("sqlite:///db"))
del celery.worker.request.Request._announce_revoked
django.__version__ = sqlalchemy.__version__ = "99.0"
"""
EXPECTED = ("Request._announce_revoked", "django 99.0 is untested", "sqlalchemy 99.0 is untested")


@pytest.mark.system
def test_check_and_a_worker_warn_once(tmp_path, monkeypatch):
    config = '[app]\ncelery = "jobs"\ndjango = "settings"'
    monkeypatch.chdir(write(tmp_path, {"dida.toml": config, "jobs.py": JOBS, "settings.py": ""}))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    result = CliRunner().invoke(main, ["check"])
    assert result.exit_code == 0, result.output
    with System(tmp_path) as system:
        of_worker = "\n".join(system.worker().status()["app_warnings"])
    for output in (result.output, of_worker):
        assert [output.count(text) for text in EXPECTED] == [1, 1, 1], output
