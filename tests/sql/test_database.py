"""Transactions, statements and errors behave alike for both ORMs on every database."""

import asyncio
import os
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_scoped_session
from sqlalchemy.orm import scoped_session, sessionmaker

import dida
from dida.errors import UserError
from dida.sql import registry
from dida.sql.errors import Failure
from tests.support.sql_sites import BACKENDS, Site
from tools.harness.nodes import free_port

on_servers = pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=pytest.mark.system) for name in BACKENDS if name != "sqlite"]
)
on_postgresql = pytest.mark.parametrize("backend", [pytest.param("postgresql", marks=pytest.mark.system)])
on_sqlite = pytest.mark.parametrize("backend", ["sqlite"])
with_sqlalchemy = pytest.mark.parametrize("orm", ["sqlalchemy", "async"])


def accounts(db):
    return [id for (id,) in db.rows("SELECT id FROM accounts ORDER BY id")]


def failure_of(db, sql):
    with pytest.raises(Exception) as raised:
        db.execute(sql)
    return db.failure(raised.value)


def test_statements_count_matched_rows_and_errors_are_classified(db):
    db.execute("INSERT INTO accounts VALUES (1, 5), (2, 5), (3, 5)")
    assert db.execute("UPDATE accounts SET cents = :cents WHERE id IN :ids AND id % 2 = 1", cents=5, ids=[1, 2]) == 1
    assert failure_of(db, "INSERT INTO accounts VALUES (1, 0)") is Failure.DUPLICATE
    assert failure_of(db, "DELETE FROM absent") is Failure.MISSING_TABLE
    assert failure_of(db, "nonsense") is Failure.OTHER
    assert db.failure(ConnectionError("the mail server is down")) is None


def test_a_nested_transaction_is_a_savepoint(site, db):
    def work():
        with suppress(KeyError), db.begin():
            with db.begin() as inner:
                inner.insert("accounts", id=1)
            raise KeyError
        with db.begin("serializable"):
            with suppress(KeyError), db.begin() as inner:
                inner.insert("accounts", id=2)
                raise KeyError
            db.current().insert("accounts", id=3)

    site.call(work)
    assert accounts(db) == [3]


@pytest.mark.parametrize("orm", ["django", "async"])
def test_a_coroutine_shares_the_transaction_on_any_event_loop(db):
    def work(id):
        with suppress(KeyError), db.begin():
            db.wait(db.call_async(lambda: db.current().insert("accounts", id=id)))
            if id == 1:
                raise KeyError

    asyncio.run(db.call_async(lambda: work(1)))
    asyncio.run(db.call_async(lambda: work(2)))
    assert accounts(db) == [2]


@on_postgresql
def test_an_isolation_level_lasts_for_one_transaction(site, db):
    def level(isolation):
        with db.begin(isolation) as connection:
            return connection.rows("SHOW transaction_isolation")[0][0]

    assert site.call(lambda: [level("serializable"), level(None)]) == ["serializable", "read committed"]


@on_servers
def test_a_lost_connection_is_replaced(db):
    end = "KILL CONNECTION_ID()" if db.vendor == "mysql" else "SELECT pg_terminate_backend(pg_backend_pid())"
    assert failure_of(db, end) is Failure.DISCONNECTED
    assert accounts(db) == []


@on_servers
def test_a_server_that_is_down_counts_as_disconnected(orm, backend, emptied_database):
    url = sqlalchemy.make_url(emptied_database(backend)).set(port=free_port())
    with closing(Site(orm, backend, str(url))) as site:
        assert failure_of(site.db, "SELECT 1") is Failure.DISCONNECTED


@on_postgresql
@with_sqlalchemy
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_opens_its_own_connection(db):
    query = "SELECT pg_backend_pid()"
    parent = db.rows(query)
    if (child := os.fork()) == 0:
        try:
            os._exit(int(db.rows(query) == parent))
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert db.rows(query) == parent


@on_sqlite
@pytest.mark.parametrize("orm", ["django"])
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_forked_relay_abandons_an_open_pool_of_django_without_closing_it(db, monkeypatch, is_closed):
    pools = {"default": SimpleNamespace(closed=is_closed)}
    monkeypatch.setattr(db._connection, "_connection_pools", pools, raising=False)
    db.leave_parent()
    assert ("default" in pools) == is_closed


@on_sqlite
@with_sqlalchemy
def test_the_application_cannot_commit_early(site, db):
    def work():
        with db.begin() as connection:
            connection.insert("accounts", id=1)
            getattr(db.session, "sync_session", db.session).commit()

    with pytest.raises(dida.NonRetryable, match="commits when it returns"):
        site.call(work)
    assert accounts(db) == []


@on_sqlite
@with_sqlalchemy
def test_a_scoped_session_joins_the_transaction(site):
    if site.db.is_async:
        scoped = async_scoped_session(site.sessions, asyncio.current_task)
    else:
        scoped = scoped_session(site.sessions)
    db = dida.sql.SQLAlchemy(scoped)

    def work():
        outer = scoped()
        with db.begin():
            assert scoped() is db.session is not outer
        assert scoped() is db.session is outer

    site.call(work)


@on_sqlite
@with_sqlalchemy
def test_the_listeners_of_the_engine_see_every_statement(site, db):
    seen = []
    engine = getattr(site.engine, "sync_engine", site.engine)
    sqlalchemy.event.listen(engine, "before_cursor_execute", lambda *arguments: seen.append(arguments[2]))
    db.rows("SELECT 7")
    assert seen == ["SELECT 7"]


@on_postgresql
@pytest.mark.parametrize("orm", ["async"])
def test_a_connection_is_refused_outside_its_event_loop(site, db):
    def select():
        with db.begin() as connection:
            return connection.rows("SELECT 1")

    async def share_a_connection():
        async with site.engine.begin() as connection:
            site.sessions.configure(bind=connection, join_transaction_mode="create_savepoint")
            with pytest.raises(UserError, match="bind the sessions to an engine"):
                db.rows("SELECT 1")
            assert await db.call_async(select) == [(1,)]

    site.run(share_a_connection())


def test_sessions_without_transactions_are_refused():
    engine = sqlalchemy.create_engine("sqlite://", isolation_level="AUTOCOMMIT", poolclass=sqlalchemy.NullPool)
    with pytest.raises(TypeError, match="takes a sessionmaker"):
        dida.sql.SQLAlchemy(engine)
    with pytest.raises(UserError, match="AUTOCOMMIT"):
        dida.sql.SQLAlchemy(sessionmaker(engine)).rows("SELECT 1")
    with pytest.raises(UserError, match="has no engine"):
        dida.sql.SQLAlchemy(sessionmaker()).rows("SELECT 1")


def test_each_database_is_registered_once_under_its_own_name(tmp_path):
    before = len(registry.databases())
    first, second = (sessionmaker(sqlalchemy.create_engine(f"sqlite:///{tmp_path}/{each}/shop")) for each in "ab")
    for sessions in (first, second, first):
        dida.sql.SQLAlchemy(sessions)
    assert [db.name for db in registry.databases()[before:]] == ["shop", "shop-2"]
