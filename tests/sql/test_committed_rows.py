"""A row that is committed already may be awaited, even while its session is open."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import sqlalchemy
from django.db import connection, transaction
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from dida.sql.sqlalchemy.sending import SentRow
from tests.sql.support.sending import length, unsent

with_sessions = pytest.mark.parametrize("orm", ["sqlalchemy"])


@with_sessions
def test_a_row_on_an_autocommit_connection_is_not_held(site, db):
    with Session(site.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        assert not db.holds(db.using(session).submit(length, "a"))
        assert len(unsent(db)) == 1
    with site.sessions() as session:
        session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        assert not db.holds(db.using(session).submit(length, "a"))


@with_sessions
def test_nor_is_one_if_the_driver_was_told_to_commit_by_itself(site, db):
    options = {"isolation_level": None} if site.backend == "sqlite" else {"autocommit": True}
    engine = sqlalchemy.create_engine(site.url, connect_args=options, poolclass=sqlalchemy.NullPool)
    with Session(engine) as session:
        assert not db.holds(db.using(session).submit(length, "a"))
        assert len(unsent(db)) == 1


@with_sessions
def test_a_row_is_held_until_its_connection_commits(site, db):
    with site.engine.connect() as own, Session(own) as session:
        first = db.using(session).submit(length, "a")
        assert db.holds(first)
        own.commit()
        second = db.using(session).submit(length, "b")
        assert (db.holds(first), db.holds(second)) == (False, True)
        own.connection.commit()
        assert not db.holds(second)


@pytest.mark.parametrize(
    ("status", "is_async", "is_held"),
    [
        pytest.param({"server_status": 0}, False, False, id="committed"),
        pytest.param({"server_status": 1}, False, True, id="in a transaction"),
        pytest.param({"server_status": 2}, False, False, id="autocommit"),
        pytest.param({"server_status": 0}, True, True, id="out of date after a flush"),
        pytest.param({}, False, True, id="a driver without the status"),
    ],
)
def test_the_status_of_a_mysql_server_tells_whether_a_row_is_held(status, is_async, is_held):
    driver = SimpleNamespace(get_autocommit=lambda: False, **status)
    own = SimpleNamespace(invalidated=False, connection=SimpleNamespace(driver_connection=driver))
    own.dialect = SimpleNamespace(is_async=is_async)
    row = SentRow()
    row.transaction = SimpleNamespace(is_active=True, connection=own)
    assert row.is_uncommitted == is_held


@pytest.mark.parametrize("orm", ["async"])
def test_a_row_of_an_async_session_is_held_until_it_is_flushed_and_committed(site, db):
    async def work():
        async with AsyncSession(site.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
            run = db.using(session).submit(length, "a")
            assert db.holds(run)
            assert not db.holds(await run)
        async with site.engine.connect() as own, AsyncSession(own) as session:
            run = await db.using(session).submit(length, "b")
            assert db.holds(run)
            await own.commit()
            assert not db.holds(run)

    site.run(work())


@pytest.mark.parametrize("orm", ["django"])
def test_a_row_is_held_until_a_manual_commit_in_django(db):
    with closing(connection):
        transaction.set_autocommit(False)
        runs = []
        for _ in range(2):
            with transaction.atomic():
                runs.append(db.submit(length, "a"))
                assert [run for run in runs if db.holds(run)] == runs[-1:]
            connection.commit()
            assert not db.holds(runs[-1])
