"""The private names of SQLAlchemy, of Django's ORM and of their drivers that `dida.sql` uses."""

from __future__ import annotations

import sys

from dida.base.private_names import PrivateName, library_warnings

_LISTENERS = "calling the event listeners of an async engine"
_SILENCE = "noticing that the database has fallen silent"
_LOOPS = "refusing a connection of another event loop"

_OF_MYSQL_DRIVERS = (
    PrivateName("pymysql.connections", "Connection._sock", _SILENCE, is_assigned=True),
    PrivateName("mysql.connector.connection", "MySQLConnection._socket", _SILENCE, is_assigned=True),
    PrivateName("mysql.connector.connection_cext", "CMySQLConnection._cmysql", _SILENCE, is_assigned=True),
)
SQLALCHEMY = (
    PrivateName("sqlalchemy.engine.base", "Connection._is_autocommit_isolation", "refusing an AUTOCOMMIT engine"),
    PrivateName("sqlalchemy.engine.base", "Engine._has_events", _LISTENERS),
    PrivateName("sqlalchemy.event.base", "_Dispatch._join", _LISTENERS),
    PrivateName("sqlalchemy.sql.schema", "Table._use_schema_map", "keeping the outbox out of a tenant's schema"),
    PrivateName("sqlalchemy.util.concurrency", "greenlet_spawn", "async sessions"),
    PrivateName("sqlalchemy.util.concurrency", "in_greenlet", "async sessions"),
    PrivateName("sqlalchemy.util", "await_only", "async sessions"),
    PrivateName("asyncpg.connection", "Connection._loop", _LOOPS, is_assigned=True),
    PrivateName("aiomysql.connection", "Connection._loop", _LOOPS, is_assigned=True),
    PrivateName("asyncpg.connection", "Connection._transport", _SILENCE, is_assigned=True),
    PrivateName("aiomysql.connection", "Connection._writer", _SILENCE, is_assigned=True),
    PrivateName("pg8000.core", "CoreConnection._usock", _SILENCE, is_assigned=True),
    PrivateName("mariadb.connections", "Connection._get_socket", _SILENCE, is_assigned=True),
    *_OF_MYSQL_DRIVERS,
)
DJANGO = (
    *_OF_MYSQL_DRIVERS,
    PrivateName("psycopg_pool.pool", "ConnectionPool._check", _SILENCE, is_assigned=True),
    PrivateName(
        "django.db.transaction", "Atomic._from_testcase", "ignoring the transaction of a TestCase", is_assigned=True
    ),
    PrivateName(
        "django.db.backends.postgresql.base",
        "DatabaseWrapper._connection_pools",
        "giving a forked process its own connections",
        is_assigned=True,
    ),
    PrivateName(
        "django.db.backends.base.base",
        "BaseDatabaseWrapper.run_and_clear_commit_hooks",
        "warning of tasks that are sent from on_commit",
    ),
    *(
        PrivateName(
            "django.db.backends.base.base",
            f"BaseDatabaseWrapper.{name}",
            "refusing to wait for an uncommitted outbox row",
            is_assigned=True,
        )
        for name in ("run_on_commit", "run_commit_hooks_on_set_autocommit_on", "savepoint_ids")
    ),
)


def warnings() -> list[str]:
    """Return warnings about untested versions and missing private names in the application's ORMs and drivers."""
    names: list[PrivateName] = []
    if "dida.sql.sqlalchemy.database" in sys.modules:
        names += SQLALCHEMY
    if "dida.sql.django.database" in sys.modules:
        names += DJANGO
    return library_warnings(dict.fromkeys(names))
