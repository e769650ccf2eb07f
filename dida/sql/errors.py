"""Classifies the exceptions of database drivers, without importing a driver."""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from traceback import walk_tb
from typing import Any


class Failure(Enum):
    """The kind of a database error."""

    DUPLICATE = auto()
    """A unique key exists already."""
    CONFLICT = auto()
    """A serialization failure, a deadlock or a lock timeout. The transaction may succeed if it is repeated."""
    DISCONNECTED = auto()
    """The connection was lost or could not be made. A COMMIT that fails this way may have taken effect."""
    READ_ONLY = auto()
    """The server rejects writes, as after a failover. A new connection may reach a server that accepts them."""
    MISSING_TABLE = auto()
    OTHER = auto()


_POSTGRESQL = {
    "23505": Failure.DUPLICATE,
    "40001": Failure.CONFLICT,  # serialization_failure
    "40P01": Failure.CONFLICT,  # deadlock_detected
    "55P03": Failure.CONFLICT,  # lock_not_available
    "08": Failure.DISCONNECTED,  # connection exceptions, and all of PgBouncer's errors
    "25P03": Failure.DISCONNECTED,  # idle_in_transaction_session_timeout
    "53300": Failure.DISCONNECTED,  # too_many_connections
    "57P": Failure.DISCONNECTED,  # the server is stopping or starting
    "25006": Failure.READ_ONLY,  # read_only_sql_transaction
    "42P01": Failure.MISSING_TABLE,
}
"""Maps prefixes of PostgreSQL's SQLSTATE codes to kinds of failure."""
_MYSQL = {
    1062: Failure.DUPLICATE,
    1020: Failure.CONFLICT,  # the record has changed since it was read
    1205: Failure.CONFLICT,  # lock wait timeout
    1213: Failure.CONFLICT,  # deadlock
    3101: Failure.CONFLICT,  # Group Replication has rolled the transaction back
    1040: Failure.DISCONNECTED,  # too many connections
    1047: Failure.DISCONNECTED,  # a Galera node is not ready, or has lost its cluster
    1053: Failure.DISCONNECTED,  # the server is stopping
    1226: Failure.DISCONNECTED,  # the account has used up a limit, such as its queries per hour
    1927: Failure.DISCONNECTED,  # the connection was killed
    2026: Failure.DISCONNECTED,  # a TLS error, which is how MariaDB's client reports a lost TLS connection
    3032: Failure.DISCONNECTED,  # the server is in offline mode
    4031: Failure.DISCONNECTED,  # idle timeout
    **dict.fromkeys((0, 2002, 2003, 2005, 2006, 2013, 2055), Failure.DISCONNECTED),  # reported by the client
    1290: Failure.READ_ONLY,  # an option, such as --read-only, prevents the statement
    1792: Failure.READ_ONLY,  # the transaction is read-only
    1836: Failure.READ_ONLY,  # the server runs in read-only mode
    1146: Failure.MISSING_TABLE,
}
_SQLITE = {
    "UNIQUE constraint failed": Failure.DUPLICATE,
    "database is locked": Failure.CONFLICT,
    "database table is locked": Failure.CONFLICT,
    "unable to open database": Failure.DISCONNECTED,
    "no such table": Failure.MISSING_TABLE,
}
"""Maps prefixes of SQLite's error messages to kinds of failure."""
_DISCONNECTED_TEXTS = (
    "connection already closed",  # psycopg2
    "network error",  # pg8000, like the following ones
    "connection is closed",
    "Can't create a connection",
)
_CONNECTING = {("django.db.backends.base.base", "connect"), ("sqlalchemy.engine.base", "raw_connection")}
"""The module and the name of the method through which each ORM gets its connections."""
_NO_WAITING = re.compile(r"\b(NOWAIT|WAIT\s+\d+)\b", re.IGNORECASE)


def classify(vendor: str, error: BaseException) -> Failure:
    """Return the kind of failure for a driver's exception. An unknown error while connecting is `DISCONNECTED`."""
    failure = _by_code(vendor, error)
    if failure is Failure.OTHER and _has_frame(error, _CONNECTING):
        return Failure.DISCONNECTED
    return failure


def is_from_connect_hook(error: BaseException) -> bool:
    """Return True if an exception was raised while SQLAlchemy was opening a connection.

    It may come from the driver, or from the application's `do_connect` hook, which may fetch a token, for example.
    """
    return _has_frame(error, {("sqlalchemy.engine.create", "connect")})


def _has_frame(error: BaseException, functions: Collection[tuple[str, str]]) -> bool:
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return any((frame.f_globals.get("__name__"), frame.f_code.co_name) in functions for frame in frames)


def _by_code(vendor: str, error: BaseException) -> Failure:
    if vendor == "sqlite":
        return _by_prefix(_SQLITE, str(error))
    if vendor == "mysql":
        code = _mysql_code(error)
        return Failure.OTHER if code is None else _MYSQL.get(code, Failure.OTHER)
    if state := _sqlstate(error):
        return _by_prefix(_POSTGRESQL, state)
    # Without a SQLSTATE, the error did not come from the server.
    is_operational = any(each.__name__ == "OperationalError" for each in type(error).__mro__)
    if is_operational or isinstance(error, OSError) or any(text in str(error) for text in _DISCONNECTED_TEXTS):
        return Failure.DISCONNECTED
    return Failure.OTHER


def describe(error: BaseException) -> str:
    """Return the class of a driver's exception and the first line of its message."""
    first_line = str(_pg8000_fields(error).get("M", error)).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line}"


def is_lock_refusal(error: BaseException, statement: str) -> bool:
    """Return True if a `CONFLICT` arose because the application chose not to wait for a lock.

    That covers NOWAIT on PostgreSQL and MariaDB, and PostgreSQL's `lock_timeout`. MariaDB has the same error for NOWAIT
    and for its default lock timeout, so the text of `statement` decides there.
    """
    return _sqlstate(error) == "55P03" or (_mysql_code(error) == 1205 and bool(_NO_WAITING.search(statement)))


def has_passed_through(error: BaseException, owner: object) -> bool:
    """Return True if a method of `owner` is in an error's traceback.

    This reveals which connection raised the error, since the ORMs' exceptions do not say.
    """
    return any(frame.f_locals.get("self") is owner for frame, _ in walk_tb(error.__traceback__))


def _mysql_code(error: BaseException) -> int | None:
    """Return the MySQL error number of a driver's exception, or None.

    MariaDB's own driver has it in `errno`, where 0 means that there is none. The other drivers have it in `args`.
    """
    code = getattr(error, "errno", None) or next(iter(error.args), None)
    return code if isinstance(code, int) else None


def _sqlstate(error: BaseException) -> str | None:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or _pg8000_fields(error).get("C")


def _pg8000_fields(error: BaseException) -> dict[str, Any]:
    """Return the fields of a pg8000 error, keyed by their codes in PostgreSQL's protocol, or {} for other errors."""
    return error.args[0] if error.args and isinstance(error.args[0], dict) else {}


def _by_prefix(kinds: dict[str, Failure], text: str) -> Failure:
    return next((kind for prefix, kind in kinds.items() if text.startswith(prefix)), Failure.OTHER)
