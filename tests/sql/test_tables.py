"""The tables come from either ORM's migrations, and `dida check` reports their absence."""

import socket
import subprocess
import sys
from contextlib import closing

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from click.testing import CliRunner
from django.core.management import call_command
from sqlalchemy.dialects import mysql

import dida
from dida.cli.main import main
from dida.errors import UserError
from dida.sql.checks import check_databases
from dida.sql.schema import RECEIPTS
from tests.support.sql_sites import Site


def migrate_with_alembic(context, metadata):
    body = render_python_code(produce_migrations(context, metadata).upgrade_ops, migration_context=context)
    exec(f"def upgrade():\n    {body}\nupgrade()", {"op": Operations(context), "sa": sqlalchemy, "mysql": mysql})


@pytest.mark.parametrize("tool", ["django", "alembic"])
def test_either_migration_serves_both_orms(tool, backend, new_database):
    url = new_database(backend)
    metadata = sqlalchemy.MetaData()
    assert dida.sql.tables(metadata) == dida.sql.tables(metadata)
    options = {"include_name": lambda name, *_: name != "django_migrations", "compare_type": backend != "sqlite"}
    with closing(Site("django", backend, url)) as django, closing(Site("sqlalchemy", backend, url)) as alchemy:
        with pytest.raises(UserError, match=r"database default: DIDA's tables are missing: run manage\.py migrate$"):
            check_databases(timeout=60)
        if tool == "django":
            call_command("migrate", verbosity=0)
            call_command("makemigrations", "--check", verbosity=0)
        with alchemy.engine.begin() as connection:
            context = MigrationContext.configure(connection, opts=options)
            if tool == "alembic":
                migrate_with_alembic(context, metadata)
            assert compare_metadata(context, metadata) == []
        assert check_databases(timeout=60) == []

        text, moment = "🦆 %s :a \\" * 10_000, 1_800_000_000.123456
        django.db.run(lambda connection: connection.insert(RECEIPTS, step_key="a", result=text, created_at=moment))
        alchemy.db.run(lambda connection: connection.insert(RECEIPTS, step_key="A"))
        for db in (django.db, alchemy.db):
            assert db.rows(f"SELECT result, created_at FROM {RECEIPTS} WHERE step_key = 'a'") == [(text, moment)]


def test_the_advice_for_a_router_that_skips_the_app_works(new_database, monkeypatch):
    class Router:
        def allow_migrate(self, db, app_label, **hints):
            return False

    with closing(Site("django", "sqlite", new_database("sqlite"))):
        with monkeypatch.context() as patch:
            patch.setattr("django.db.router.routers", [Router()])
            call_command("migrate", verbosity=0)
            with pytest.raises(UserError, match=r"DATABASE_ROUTERS .* migrate --fake dida_sql zero"):
                check_databases(timeout=60)
        call_command("migrate", "--fake", "dida_sql", "zero", verbosity=0)
        call_command("migrate", verbosity=0)
        assert check_databases(timeout=60) == []


def test_an_unreachable_database_is_only_a_warning():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        Site("sqlalchemy", "postgresql", f"postgresql+psycopg://me:secret@127.0.0.1:{silent.getsockname()[1]}/shop")
        (warning,) = check_databases(timeout=0.05)
    assert warning == "database shop: could not look for DIDA's tables: there was no answer in 0.05 s"
    (warning,) = check_databases(timeout=60)
    assert "Connection refused" in warning and "secret" not in warning


@pytest.mark.system
def test_dida_check_fails_without_the_tables(tmp_path, monkeypatch, new_database):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dida.toml").write_text('[app]\nmodules = ["shop"]\n')
    (tmp_path / "shop.py").write_text(Site("async", "sqlite", new_database("sqlite")).source)
    done = CliRunner().invoke(main, ["check"])
    assert done.exit_code == 2
    (line,) = done.output.splitlines()
    assert "tables are missing: call dida.sql.tables(metadata)" in line


@pytest.mark.system
@pytest.mark.parametrize(
    ("name", "absent"), [("Django", ["sqlalchemy"]), ("SQLAlchemy", ["django", "asgiref", "greenlet"])]
)
def test_neither_orm_requires_the_other(name, absent):
    code = f"""import sys, dida
assert "dida.sql" not in sys.modules
sys.modules.update(dict.fromkeys({absent}))
dida.sql.{name}
"""
    subprocess.run([sys.executable, "-c", code], check=True)
