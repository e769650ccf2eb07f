"""Sessions that choose their engine in `get_bind` work once `dida.sql.SQLAlchemy` is given the engine."""

from contextvars import ContextVar

import pytest
import sqlalchemy
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import dida
from dida.sql.checks import check_databases
from dida.sql.receipts import Receipt
from dida.testing import run_chain
from tests.sql.support.sending import length, unsent
from tests.sql.support.sql_steps import AFTER_COMMIT, once

pytestmark = once
accounts = sqlalchemy.table("accounts", sqlalchemy.column("id"))
application = ContextVar("application")
"""It has the engine, like Flask's application context."""


class FlaskSession(Session):
    def get_bind(self, mapper=None, clause=None, **options):
        return application.get()


@pytest.fixture
def flask_session():
    return scoped_session(sessionmaker(class_=FlaskSession), scopefunc=application.get)


@pytest.fixture
def routing_sessions(site):
    replica = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)

    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None):
            return site.engine if self._flushing or getattr(clause, "is_insert", False) else replica

    return sessionmaker(class_=RoutingSession)


@pytest.mark.usefixtures("site")
def test_dida_check_asks_for_the_engine(flask_session):
    dida.sql.SQLAlchemy(flask_session)
    assert "engine=" in check_databases(timeout=60)[0]


def test_it_asks_even_if_a_replica_has_the_tables(site):
    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None):
            return site.engine

    dida.sql.SQLAlchemy(sessionmaker(class_=RoutingSession))
    (warning,) = check_databases(timeout=60)
    assert "engine=" in warning


def test_a_routing_session_keeps_receipts_and_rows_on_the_given_engine(site, routing_sessions):
    db = dida.sql.SQLAlchemy(routing_sessions, engine=site.engine)

    @dida.operator
    @db.transaction
    def open_account() -> None:
        db.session.execute(accounts.insert().values(id=1))

    run_chain(open_account, crash=AFTER_COMMIT)
    with routing_sessions.begin() as session:
        db.using(session).submit(length, "a")
    assert (site.db.rows("SELECT id FROM accounts"), len(unsent(site.db))) == ([(1,)], 1)
    assert check_databases(timeout=60) == []


def test_only_the_body_needs_flasks_context(site, flask_session):
    db = dida.sql.SQLAlchemy(flask_session, engine=site.engine)
    assert check_databases(timeout=60) == []
    assert (db.name, db.location) == (f"{site.db.name}-2", site.db.location)
    assert Receipt(db, "key", "run", 0).fence("1/1/1/sc1") is None


def test_a_second_flask_application_on_the_same_database_shares_the_transaction(site, flask_session):
    db = dida.sql.SQLAlchemy(flask_session, engine=site.engine)
    token = application.set(sqlalchemy.create_engine(site.url, poolclass=sqlalchemy.NullPool))
    with db.begin() as connection:
        connection.insert("accounts", id=1)
        assert flask_session.execute(accounts.select()).all() == [(1,)]
    application.reset(token)


def test_the_engine_must_suit_the_sessions(site):
    with pytest.raises(TypeError, match="engine must be"):
        dida.sql.SQLAlchemy(site.sessions, engine=site.url)
