"""`dida.sql.SQLAlchemy`: transactions and statements on the application's sessions.

An `AsyncSession` wraps an ordinary session, which works inside one of SQLAlchemy's greenlets. Both kinds therefore
share this code. `sqlalchemy.ext.asyncio` is only imported for async sessions, because it requires greenlet.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

from sqlalchemy import Engine, event, exc
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

from dida.client.forks import PerProcess
from dida.client.sending.shared import test_client
from dida.errors import NonRetryable, UserError
from dida.sql import registry
from dida.sql.api import ApplicationDatabase
from dida.sql.database import Connection, supported_vendor
from dida.sql.envelope import Envelope
from dida.sql.errors import Failure, is_from_connect_hook
from dida.sql.sqlalchemy.connection import SessionConnection
from dida.sql.sqlalchemy.pools import Pools
from dida.sql.sqlalchemy.sending import WRITE, HeldRows, insert

T = TypeVar("T")

_sessions: ContextVar[tuple[Any, ...]] = ContextVar("sessions", default=())
"""The sessions that `begin` has opened in this context."""
_held_rows = HeldRows()
"""Each thread's uncommitted outbox rows in SQLAlchemy's sessions.

All `SQLAlchemy` objects share it. Several objects may stand for one database, and only one of them is registered.
"""
_OPENED_BY = "dida.database"
"""The key in a session's `info` for the database that opened the session.

It is removed when the transaction ends, since an asyncio task may outlive the transaction.
"""
NEEDS_ENGINE = (
    "its sessions choose their engine in get_bind, as Flask-SQLAlchemy's and routing sessions do, so DIDA may use"
    " none or the wrong one: name the primary with dida.sql.SQLAlchemy(sessions, engine=engine)"
)


class SQLAlchemy(ApplicationDatabase):
    """A database that the application reaches through SQLAlchemy sessions.

    `sessions` is a `sessionmaker` or an `async_sessionmaker`, or a scoped session that wraps either.

    :param engine: the engine that the sessions write to. Give it if they choose their engine in `get_bind`.
    """

    def __init__(self, sessions: Callable[[], Any], *, engine: Any = None) -> None:
        self._factory: Any = getattr(sessions, "session_factory", sessions)
        self._scope: Any = getattr(sessions, "registry", None)
        self.is_async = self.can_await = hasattr(getattr(self._factory, "class_", None), "sync_session_class")
        if not (self.is_async or isinstance(self._factory, sessionmaker)):
            raise TypeError(
                "dida.sql.SQLAlchemy takes a sessionmaker, an async_sessionmaker or a scoped session,"
                f" not {type(sessions).__name__}"
            )
        self._engine: Engine | None = getattr(engine, "sync_engine", engine)
        if engine is not None and not (
            isinstance(self._engine, Engine) and self._engine.dialect.is_async == self.is_async
        ):
            expected = "an AsyncEngine" if self.is_async else "an Engine"
            raise TypeError(f"engine must be {expected} for these sessions, not {type(engine).__name__}")
        inherited: list[Pools] = []  # never finalized, since their connections belong to the parent process
        self._pools = PerProcess(partial(Pools, os.getpid()), inherited.append)
        registry.register(self)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SQLAlchemy) and other._factory is self._factory and other._engine is self._engine

    def __hash__(self) -> int:
        return hash(self._factory)

    @property
    def location(self) -> tuple[object, ...]:
        url = self._bind_of(self._factory()).engine.url
        return url.host, url.port, url.database, url.username

    @property
    def name(self) -> str:
        name = self._database_name()
        alike = [
            each for each in registry.databases() if isinstance(each, SQLAlchemy) and each._database_name() == name
        ]
        return f"{name}-{alike.index(self) + 1}" if self in alike[1:] else name

    def _database_name(self) -> str:
        try:
            url = self._bind_of(self._factory()).engine.url
        except (UserError, RuntimeError):
            return "unbound"
        return str(os.path.basename(url.database or url.get_backend_name()))

    @property
    def vendor(self) -> str:
        return supported_vendor(self._bind_of(self._factory()).dialect.name)

    def warnings(self) -> list[str]:
        return [NEEDS_ENGINE] if self._engine is None and _is_routing(self._factory()) else []

    def _bind_of(self, session: Any) -> Any:
        """Return the engine that DIDA's statements use in this session.

        If a test has bound the session to a connection, return that connection instead.
        """
        if self._engine is not None:
            # Each Flask application has an engine of its own, and only one engine's statements share a transaction.
            with suppress(Exception):  # get_bind is the application's code, and may need a context
                bind = _blocking(session).get_bind(clause=WRITE)
                if not isinstance(bind, Engine) or bind.url == self._engine.url:
                    return bind
            return self._engine
        try:
            return _blocking(session).get_bind()
        except exc.UnboundExecutionError:
            raise UserError("the sessionmaker has no engine: give it bind=engine when its module is imported") from None
        except Exception as error:
            raise RuntimeError(NEEDS_ENGINE) from error

    @property
    def session(self) -> Any:
        """The session of the running `@db.transaction` function, or else the current scoped session."""
        if (session := self._open_session()) is not None:
            return session
        if self._scope is not None:
            return self._scope()
        raise NonRetryable("there is no session outside a @db.transaction function: submit with db.using(session)")

    @property
    def in_transaction(self) -> bool:
        return self._open_session() is not None

    def _open_session(self) -> Any:
        return next((each for each in _sessions.get() if each.info.get(_OPENED_BY) == self), None)

    @contextmanager
    def begin(self, isolation: str | None = None) -> Iterator[Connection]:
        if self.in_transaction:
            with _blocking(self.session).begin_nested():
                yield self.current()
            return
        with self._transaction(isolation) as (session, connection), self._shared(session):
            connection.begin_on_sqlite()
            yield connection
            _blocking(session).flush()  # its listeners may use db.session

    @contextmanager
    def begin_privately(self) -> Iterator[Connection]:
        """Open a transaction for DIDA's own statements.

        Unlike `begin`, this does not install a new session as the application's scoped session. In Flask, for example,
        the scope may exist only while the application's function runs.
        """
        if self.in_transaction:
            with self.begin() as nested:
                yield nested
            return
        with self._transaction() as (_, connection):
            connection.begin_on_sqlite()
            yield connection

    @contextmanager
    def _transaction(self, isolation: str | None = None) -> Iterator[tuple[Any, SessionConnection]]:
        session = self._new_session()
        with _blocking(session) as blocking:
            connection = SessionConnection(blocking, self._bind_of(session))
            connection.open(isolation)
            try:
                yield session, connection
                blocking.commit()
            except exc.DBAPIError as error:
                # SQLAlchemy would keep a connection to a server that answers but refuses everything, as Galera does.
                if self.failure(error) in (Failure.READ_ONLY, Failure.DISCONNECTED) and connection.has_raised(error):
                    connection.discard()
                raise

    def _new_session(self) -> Any:
        session = self._factory()
        bind = self._bind_of(session)
        if not isinstance(bind, Engine):  # a test has bound the sessions to its own connection
            _check_loop(bind)
            return session
        pools = self._pools.get()
        pools.leave_parent(bind)
        if not self.is_async or _is_routing(session):
            return session
        from sqlalchemy.ext.asyncio import AsyncEngine

        own = AsyncEngine(self.wait(pools.for_this_loop(bind)))
        declared = self._factory.kw.get("binds") or {}
        binds = {key: own if engine.sync_engine is bind else engine for key, engine in declared.items()}
        return self._factory(bind=own, binds=binds)

    @contextmanager
    def _shared(self, session: Any) -> Iterator[None]:
        """Lend a session to the application's code, as `db.session` and as the scoped session."""
        scope = self._scope
        previous = scope() if scope and scope.has() else None
        if scope:
            scope.set(session)
        session.info[_OPENED_BY] = self
        event.listen(_blocking(session), "before_commit", _refuse_early_commit)
        token = _sessions.set((*_sessions.get(), session))
        try:
            yield
        finally:
            _sessions.reset(token)
            session.info.pop(_OPENED_BY, None)
            if previous is not None:
                scope.set(previous)
            elif scope:
                scope.clear()

    def current(self, session: Any = None) -> Connection:
        session = self._callers_session(session)
        return SessionConnection(session, self._bind_of(session))

    def send(self, envelope: Envelope, session: Any = None, task_id: str = "") -> str:
        session = self._callers_session(session)
        with self._naming_missing_tables():
            run, row = insert(session, self._bind_of(session), envelope)
        if test_client() is None:  # a test's relay also takes uncommitted rows
            _held_rows.add(session, row, envelope.run_id, task_id)
        return run

    def holds(self, id: str) -> bool:
        return id in _held_rows

    def _callers_session(self, session: Any) -> Session:
        if session is None:
            session = self.session
        elif hasattr(session, "session_factory"):  # a scoped session
            session = session()
        if not isinstance(_blocking(session), Session):
            raise TypeError(f"db.using takes a Session or an AsyncSession, not {type(session).__name__}")
        return _blocking(session)

    def run(self, work: Callable[[Connection], T]) -> T:
        def transact() -> T:
            with self._transaction() as (_, connection):
                return work(connection)

        return self._pools.get().call_blocking(transact) if self.is_async else transact()

    async def call_async(self, work: Callable[[], T]) -> T:
        if self.is_async:
            return await greenlet_spawn(work)
        return await asyncio.to_thread(work)

    def wait(self, awaitable: Awaitable[T]) -> T:
        return await_only(awaitable)

    def failure(self, error: BaseException) -> Failure | None:
        if isinstance(error, exc.DBAPIError) and error.connection_invalidated:
            return Failure.DISCONNECTED
        if isinstance(error, Exception) and is_from_connect_hook(error):
            return Failure.DISCONNECTED
        return super().failure(error)

    def release(self) -> None:
        """Do nothing, because every transaction returns its connection to the pool."""

    def close(self) -> None:
        super().close()
        self._pools.get().close()

    def _driver_error(self, error: BaseException) -> BaseException | None:
        if isinstance(error, exc.StatementError):
            return error.orig
        return error if isinstance(error, exc.SQLAlchemyError) else None

    def _statement_of(self, error: BaseException) -> str:
        return (error.statement or "") if isinstance(error, exc.StatementError) else ""

    def _migration_advice(self) -> str:
        return "call dida.sql.tables(metadata) beside your models, then generate and apply a migration"


def _blocking(session: Any) -> Session:
    blocking: Session = getattr(session, "sync_session", session)
    return blocking


def _is_routing(session: Any) -> bool:
    return type(_blocking(session)).get_bind is not Session.get_bind


def _check_loop(connection: Any) -> None:
    """Refuse a connection that its driver has tied to another event loop."""
    driver = connection.dialect.driver
    if driver not in ("asyncpg", "aiomysql"):
        return
    loop = getattr(connection.connection.driver_connection, "_loop", None)
    if loop not in (None, asyncio.get_running_loop()):
        raise UserError(
            f"the sessions are bound to an {driver} connection of another event loop:"
            " bind the sessions to an engine, and empty the tables after each test"
        )


def _refuse_early_commit(session: Session) -> None:
    if _OPENED_BY in session.info and not session.in_nested_transaction():
        raise NonRetryable("a @db.transaction function commits when it returns: replace its commit() with flush()")
