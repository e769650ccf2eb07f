"""The contract's fixtures: every ORM on every database in TESTS_DATABASES, which may be `all`.

A test narrows them with `@pytest.mark.parametrize("orm", ["django"])`, and likewise for `backend`.
"""

import itertools
from contextlib import ExitStack, closing
from functools import cache

import pytest
import sqlalchemy

import dida
from dida.sql import registry
from tests.support.sql_sites import BACKENDS, ORMS, Site, driver_options
from tools.harness.databases import MariaDB, NotInstalled, PgBouncer, PostgreSQL


@pytest.fixture(scope="session")
def new_database(tmp_path_factory):
    """A function that creates a database without tables and returns its URL. Each server starts on first use."""
    numbers = itertools.count()

    @cache
    def server_of(backend):
        if backend == "pgbouncer":
            return servers.enter_context(PgBouncer(server_of("postgresql")))
        return servers.enter_context({"postgresql": PostgreSQL, "mariadb": MariaDB}[backend]())

    def create(backend):
        name = f"shop{next(numbers)}"
        if backend == "sqlite":
            return f"sqlite:///{tmp_path_factory.mktemp('sqlite') / name}"
        try:
            server = server_of(backend)
        except NotInstalled as problem:
            pytest.skip(str(problem))
        server.create_database(name)
        driver = "mysql+pymysql" if backend == "mariadb" else "postgresql+psycopg"
        return f"{driver}://{server.user}@127.0.0.1:{server.port}/{name}"

    with ExitStack() as servers:
        yield create


@pytest.fixture(scope="session")
def emptied_database(new_database):
    """A function that returns the URL of a shared database, with DIDA's tables and `accounts`, all empty."""
    metadata = sqlalchemy.MetaData()
    dida.sql.tables(metadata)
    sqlalchemy.Table(
        "accounts",
        metadata,
        sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True, autoincrement=False),
        sqlalchemy.Column("cents", sqlalchemy.Integer),
    )

    @cache
    def engine_of(backend):
        engine = sqlalchemy.create_engine(
            new_database(backend), connect_args=driver_options(backend), pool_pre_ping=True
        )
        engines.callback(engine.dispose)
        return engine

    def empty(backend):
        with engine_of(backend).begin() as connection:
            metadata.create_all(connection)
            for table in metadata.sorted_tables:
                connection.execute(table.delete())
        return str(connection.engine.url)

    with ExitStack() as engines:
        yield empty


@pytest.fixture(params=[pytest.param(name, marks=[] if name == "sqlite" else pytest.mark.system) for name in BACKENDS])
def backend(request):
    return request.param


@pytest.fixture(params=ORMS)
def orm(request):
    return request.param


@pytest.fixture
def site(orm, backend, emptied_database):
    with closing(Site(orm, backend, emptied_database(backend))) as site:
        yield site


@pytest.fixture
def db(site):
    return site.db


@pytest.fixture(autouse=True)
def _close_declared_databases():
    before = registry.databases()
    yield
    for database in registry.databases():
        if database not in before:
            database.close()
