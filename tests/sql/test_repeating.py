"""A step's body is repeated only if its own transaction is broken."""

import sqlite3
from contextlib import closing

import pytest
import sqlalchemy
from django.db.utils import ConnectionHandler

from dida.sql.step import StepTransaction
from dida.testing import run_chain
from tests.sql.support.sql_steps import _account, add, balance, on_servers, step  # noqa: F401 - fixtures
from tests.support.sql_sites import driver_options

on_sqlite = pytest.mark.parametrize("backend", ["sqlite"])


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(StepTransaction, "_pause", lambda self, number: None)


@pytest.fixture
def write_to(orm):
    """A function that writes to another SQLite database through the same ORM."""

    def write(path):
        if orm == "django":
            settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": path, "OPTIONS": {"timeout": 0}}
            with closing(ConnectionHandler({"default": settings})["default"]) as connection:
                connection.cursor().execute("CREATE TABLE audit (id integer)")
        else:
            engine = sqlalchemy.create_engine(f"sqlite:///{path}?timeout=0", poolclass=sqlalchemy.NullPool)
            with engine.begin() as connection:
                connection.exec_driver_sql("CREATE TABLE audit (id integer)")

    return write


@pytest.fixture
def locked(tmp_path):
    with closing(sqlite3.connect(tmp_path / "locked")) as holder:
        holder.execute("BEGIN IMMEDIATE")  # Django leaks a new connection if it cannot even read
        yield tmp_path / "locked"


@on_sqlite
@pytest.mark.parametrize("text", ["is locked", "unable to open"])
def test_an_error_of_another_database_fails_the_attempt(db, step, write_to, locked, text):  # noqa: F811
    runs = []

    def pay() -> None:
        runs.append(1)
        add(db, 1)
        write_to(locked if text == "is locked" else locked / "absent")

    with pytest.raises(Exception, match=text):
        run_chain(step(pay))
    assert (len(runs), balance(db)) == (1, 0)


@on_sqlite
@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_so_does_one_in_the_last_flush(db, step, write_to, locked):  # noqa: F811
    runs = []

    def pay() -> None:
        runs.append(1)
        add(db, 1)
        sqlalchemy.event.listen(db.session, "before_commit", lambda session: write_to(locked))

    with pytest.raises(Exception, match="is locked"):
        run_chain(step(pay))
    assert (len(runs), balance(db)) == (1, 0)


@on_sqlite
@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_an_error_of_another_database_does_not_hide_a_lost_connection(db, step, write_to, locked):  # noqa: F811
    runs = []

    def lose_connection(connection, cursor, *arguments):
        cursor.connection.close()

    def pay() -> None:
        runs.append(1)
        add(db, 1)
        if len(runs) == 1:
            sqlalchemy.event.listen(db.session.connection(), "before_cursor_execute", lose_connection)
            write_to(locked)

    run_chain(step(pay))
    assert (len(runs), balance(db)) == (2, 1)


@on_servers
def test_a_conflict_in_a_savepoint_is_the_steps_own(db, step):  # noqa: F811
    runs = []
    conflict = {
        "postgresql": "DO $$ BEGIN RAISE serialization_failure; END $$",
        "mysql": "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205",
    }

    def pay() -> None:
        runs.append(1)
        add(db, 1)
        if len(runs) == 1:
            with db.begin() as savepoint:
                savepoint.execute(conflict[db.vendor])

    run_chain(step(pay))
    assert (len(runs), balance(db)) == (2, 1)


@on_servers
@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_the_body_is_repeated_if_its_own_connection_is_lost_as_well(site, db, step):  # noqa: F811
    runs = []
    is_mysql = db.vendor == "mysql"
    own_id = "CONNECTION_ID()" if is_mysql else "pg_backend_pid()"
    kill = "KILL {}" if is_mysql else "SELECT pg_terminate_backend({}, 60000)"

    def pay() -> None:
        runs.append(1)
        add(db, 1)
        if len(runs) == 1:
            with site.engine.connect() as second:
                second.exec_driver_sql(kill.format(db.current().rows(f"SELECT {own_id}")[0][0]))
                second.exec_driver_sql(kill.format(own_id))

    run_chain(step(pay))
    assert (len(runs), balance(db)) == (2, 1)


@on_servers
def test_a_lock_that_nowait_has_refused_is_not_tried_again(site, db, step):  # noqa: F811
    runs = []

    def pay() -> None:
        runs.append(1)
        db.current().rows("SELECT cents FROM accounts FOR UPDATE NOWAIT")

    engine = sqlalchemy.create_engine(site.url, connect_args=driver_options(site.backend))
    with engine.begin() as holder:
        holder.exec_driver_sql("SELECT cents FROM accounts FOR UPDATE")
        with pytest.raises(Exception, match=r"(?i)lock"):
            run_chain(step(pay))
    engine.dispose()
    assert len(runs) == 1
