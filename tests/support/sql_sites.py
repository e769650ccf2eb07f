"""Connects either ORM to a test's database, in this process or in another one."""

import asyncio
import os
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import dida

ORMS = ("django", "sqlalchemy", "async")
_chosen = os.environ.get("TESTS_DATABASES", "sqlite,postgresql")
BACKENDS = ["sqlite", "postgresql", "pgbouncer", "mariadb"] if _chosen == "all" else _chosen.split(",")
ASYNC_DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "postgresql": "postgresql+asyncpg",
    "pgbouncer": "postgresql+psycopg",
    "mariadb": "mysql+aiomysql",
}


def driver_options(backend):
    """PgBouncer before 1.21 has no prepared statements in transaction mode."""
    return {"prepare_threshold": None} if backend == "pgbouncer" else {}


class Site:
    """An application's side of one database. With SQLAlchemy it has an `engine` and its `sessions`."""

    def __init__(self, orm, backend, url):
        self.orm, self.backend, self.url = orm, backend, url
        if orm == "django":
            self._set_up_django()
            self.db = dida.sql.Django("default")
            return
        if orm == "async":
            async_url = sqlalchemy.make_url(url).set(drivername=ASYNC_DRIVERS[backend])
            self.engine = create_async_engine(async_url, connect_args=driver_options(backend))
            self.sessions = async_sessionmaker(self.engine)
        else:
            self.engine = sqlalchemy.create_engine(url, connect_args=driver_options(backend))
            self.sessions = sessionmaker(self.engine)
        self.db = dida.sql.SQLAlchemy(self.sessions)

    @property
    def source(self):
        """The text of a module that defines the same `site` and `db` in another process."""
        return (
            f"import sys\nsys.path.append({str(Path(__file__).parents[2])!r})\n"
            "from tests.support.sql_sites import Site\n"
            f"site = Site({self.orm!r}, {self.backend!r}, {self.url!r})\ndb = site.db\n"
        )

    @property
    def django_database(self):
        """The entry for Django's `DATABASES`."""
        url = sqlalchemy.make_url(self.url)
        if self.backend == "sqlite":
            return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database}
        engine = f"django.db.backends.{url.get_backend_name()}"
        return {"ENGINE": engine, "NAME": url.database, "HOST": url.host, "PORT": url.port, "USER": url.username}

    def call(self, work):
        """Call a blocking function in a place where it can use `db.begin` and `db.current`."""
        return self.run(self.db.call_async(work)) if self.db.is_async else work()

    def run(self, coroutine):
        """Run a coroutine on a new event loop, and close the connections that belong to that loop."""

        async def main():
            try:
                return await coroutine
            finally:
                if self.db.is_async:
                    await self.engine.dispose()

        return asyncio.run(main())

    def close(self):
        self.db.close()
        if self.orm == "sqlalchemy":
            self.engine.dispose()
        elif self.orm == "django":
            from asgiref.sync import SyncToAsync

            _forget_django_connection()
            SyncToAsync.single_thread_executor.submit(_forget_django_connection).result()

    def _set_up_django(self):
        import django
        from django.conf import settings
        from django.db import connections

        if self.backend == "mariadb" and find_spec("MySQLdb") is None:
            import pymysql

            pymysql.install_as_MySQLdb()
        if not settings.configured:
            settings.configure(INSTALLED_APPS=["dida.sql.django"], LOGGING_CONFIG=None, DATABASES={})
            django.setup()
        _forget_django_connection()
        connections.settings.update(connections.configure_settings({"default": self.django_database}))


def _forget_django_connection():
    from django.db import connections

    connections.close_all()
    with suppress(AttributeError):
        del connections["default"]
