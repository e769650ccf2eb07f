"""Classifies the exceptions of database drivers, without importing a driver."""

from __future__ import annotations

from enum import Enum, auto


class Failure(Enum):
    """The kind of a database error."""

    DUPLICATE = auto()
    """A unique key exists already."""
    CONFLICT = auto()
    """A serialization failure, a deadlock or a lock timeout. The transaction may succeed if it is repeated."""
    DISCONNECTED = auto()
    """The connection was lost or could not be made. A COMMIT that fails this way may have taken effect."""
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
    "42P01": Failure.MISSING_TABLE,
}
"""By the prefix of the SQLSTATE."""
_MYSQL = {
    1062: Failure.DUPLICATE,
    1020: Failure.CONFLICT,  # the record has changed since it was read
    1205: Failure.CONFLICT,  # lock wait timeout
    1213: Failure.CONFLICT,  # deadlock
    1040: Failure.DISCONNECTED,  # too many connections
    1053: Failure.DISCONNECTED,  # the server is stopping
    1927: Failure.DISCONNECTED,  # the connection was killed
    4031: Failure.DISCONNECTED,  # idle timeout
    **dict.fromkeys((0, 2002, 2003, 2005, 2006, 2013, 2055), Failure.DISCONNECTED),  # reported by the client
    1146: Failure.MISSING_TABLE,
}
_SQLITE = {
    "UNIQUE constraint failed": Failure.DUPLICATE,
    "database is locked": Failure.CONFLICT,
    "database table is locked": Failure.CONFLICT,
    "unable to open database": Failure.DISCONNECTED,
    "no such table": Failure.MISSING_TABLE,
}
"""By the prefix of the message."""


def classify(vendor: str, error: BaseException) -> Failure:
    """Return the kind of an exception that a driver has raised."""
    if vendor == "sqlite":
        return _by_prefix(_SQLITE, str(error))
    if vendor == "mysql":
        code = error.args[0] if error.args else None
        return _MYSQL.get(code, Failure.OTHER) if isinstance(code, int) else Failure.OTHER
    if state := getattr(error, "sqlstate", None) or getattr(error, "pgcode", None):
        return _by_prefix(_POSTGRESQL, state)
    # Without a SQLSTATE, the error did not come from the server.
    is_operational = any(each.__name__ == "OperationalError" for each in type(error).__mro__)
    if is_operational or isinstance(error, OSError) or "connection already closed" in str(error):
        return Failure.DISCONNECTED
    return Failure.OTHER


def is_lock_refusal(error: BaseException) -> bool:
    """Return True for the ORM's error from PostgreSQL's NOWAIT or `lock_timeout`, which an application asks for."""
    return any(getattr(error.__cause__, name, None) == "55P03" for name in ("sqlstate", "pgcode"))


def _by_prefix(kinds: dict[str, Failure], text: str) -> Failure:
    return next((kind for prefix, kind in kinds.items() if text.startswith(prefix)), Failure.OTHER)
