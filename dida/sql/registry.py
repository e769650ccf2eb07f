"""The databases that the application in this process has declared. It imports no ORM."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dida.sql.database import Database

_declared: dict[Database, None] = {}


def register(database: Database) -> None:
    """Add a database, unless an equal one is registered."""
    _declared.setdefault(database)


def unregister(database: Database) -> None:
    """Remove a database if it is registered."""
    _declared.pop(database, None)


def databases() -> list[Database]:
    """Return the databases in the order of their declaration."""
    return list(_declared)
