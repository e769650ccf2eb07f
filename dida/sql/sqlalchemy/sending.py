"""Inserts outbox rows in SQLAlchemy's sessions."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from threading import local
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, MetaData, RootTransaction, event
from sqlalchemy.orm import Session, SessionTransaction, registry
from sqlalchemy.util.concurrency import greenlet_spawn, in_greenlet

from dida.client.connections.driver import is_debugging
from dida.client.sending.shared import test_client
from dida.sql.envelope import Envelope
from dida.sql.sender import hand_to_debugger, hand_to_test, row_for
from dida.sql.sqlalchemy.metadata import tables

_TABLE, _ = tables(MetaData())
# A tenant's schema_translate_map must not move the row out of the relay's sight. A flush takes no option for that.
_TABLE._use_schema_map = False
WRITE = _TABLE.update()
"""A dummy UPDATE to pass to `get_bind`, so that a routing session returns the engine that it writes to."""
_MYSQL_IN_TRANSACTION = 1
"""The flag SERVER_STATUS_IN_TRANS of MySQL's protocol."""


class SentRow:
    """Tracks whether a new outbox row is committed.

    The session's state is not enough to tell, since the connection may commit long before the session does.
    """

    def __init__(self) -> None:
        self.sender = _current_task_id()
        """The id of the asyncio task that sent the row, or 0. That task must not wait for the run before it commits."""
        self.transaction: RootTransaction | None = None
        """The connection-level transaction in which the row was inserted, or None before the insert."""

    @property
    def is_uncommitted(self) -> bool:
        """True if the row still waits for a flush or for a commit."""
        if self.transaction is None:
            return True
        return self.transaction.is_active and _is_in_transaction(self.transaction.connection)


def _is_in_transaction(connection: Connection) -> bool:
    """Return True if the connection has an open transaction.

    The drivers of SQLite, psycopg and PyMySQL are asked, because SQLAlchemy does not know of a driver's own autocommit
    or commits. With other drivers, such as asyncpg, a transaction is assumed unless autocommit is on.
    """
    if connection.invalidated:
        return False
    driver: Any = connection.connection.driver_connection
    if hasattr(driver, "in_transaction"):  # SQLite
        return bool(driver.in_transaction)
    if hasattr(getattr(driver, "info", None), "transaction_status"):  # psycopg and psycopg2, where 0 means idle
        return bool(driver.info.transaction_status)
    # PyMySQL. The status misses an INSERT with RETURNING, which is how an async session flushes the row on MariaDB.
    if hasattr(driver, "server_status") and not connection.dialect.is_async:
        return bool(driver.server_status & _MYSQL_IN_TRANSACTION)
    if hasattr(driver, "get_autocommit"):  # the other drivers for MySQL
        return not driver.get_autocommit()
    return not (connection._is_autocommit_isolation() or getattr(driver, "autocommit", None) is True)


class _OutboxRow:
    """A row that the session inserts at its next flush."""

    def __init__(self, columns: dict[str, Any], sent: SentRow) -> None:
        self.sent = sent
        for name, value in columns.items():
            setattr(self, name, value)


registry().map_imperatively(_OutboxRow, _TABLE)


@event.listens_for(_OutboxRow, "after_insert")
def _on_flushed(mapper: object, connection: Connection, row: _OutboxRow) -> None:
    row.sent.transaction = connection.get_transaction()


class _AwaitableId(str):
    """The id of a run. Awaiting it flushes the session that has its row."""

    session: Session

    def __await__(self) -> Generator[Any, None, str]:
        yield from greenlet_spawn(self.session.flush).__await__()
        return str(self)


class HeldRows(local):
    """Tracks the uncommitted outbox rows of this thread's transactions, by run id and task id."""

    def __init__(self) -> None:
        self._rows: WeakKeyDictionary[SessionTransaction, dict[str, SentRow]] = WeakKeyDictionary()

    def add(self, session: Session, row: SentRow, *ids: str) -> None:
        """Record a row that was just added to the session, under each of `ids`."""
        if (transaction := session.get_transaction()) is not None:
            self._rows.setdefault(transaction, {}).update(dict.fromkeys(ids, row))

    def __contains__(self, id: str) -> bool:
        task = _current_task_id()
        found = (rows[id] for transaction, rows in self._rows.items() if transaction.is_active and id in rows)
        return any(row.sender == task and row.is_uncommitted for row in found)


def _current_task_id() -> int:
    return id(asyncio.current_task()) if asyncio._get_running_loop() else 0


def insert(session: Session, bind: Engine | Connection, envelope: Envelope) -> tuple[str, SentRow]:
    """Insert a row in the session's transaction, and return the id of its run and the row.

    An async session gets the row as a pending object, because callers such as Celery's `delay()` cannot await.
    """
    run = envelope.run_id
    row = SentRow()
    is_pending = bind.dialect.is_async and not in_greenlet()
    if is_pending:
        run = _AwaitableId(run)
        run.session = session
    if is_debugging():
        hand_to_debugger(envelope)
        return run, row
    if is_pending:
        session.add(_OutboxRow(row_for(envelope), row))
    else:
        connection = session.connection({"bind": bind})
        connection.execute(_TABLE.insert(), row_for(envelope))
        row.transaction = connection.get_transaction()
    if test_client() is not None:
        _TestRow(session, envelope).listen()
    return run, row


class _TestRow:
    """Tracks whether an outbox row is committed, for the test fixture `dida_client`.

    It listens to session events, because the fixture's blocking code cannot query an async session.
    """

    def __init__(self, session: Session, envelope: Envelope) -> None:
        self._session = session
        self._transaction = self._innermost()
        self._has_committed = False
        self._exists = True
        self._relay = hand_to_test(envelope, lambda: self._exists)

    def listen(self) -> None:
        event.listen(self._session, "after_commit", self._on_commit)
        event.listen(self._session, "after_transaction_end", self._on_end)

    def _innermost(self) -> SessionTransaction | None:
        return self._session.get_nested_transaction() or self._session.get_transaction()

    def _on_commit(self, session: Session) -> None:
        self._has_committed = self._innermost() is self._transaction

    def _on_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction is not self._transaction:
            return
        self._exists = self._has_committed
        self._has_committed = False
        self._transaction = transaction.parent if self._exists else None
        if self._exists and self._transaction is None:
            self._relay()
