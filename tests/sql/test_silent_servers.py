"""A step is repeated when its database's machine vanishes without a word, whichever driver it uses.

One server plays both the old machine and the new one: the packets of its open connections are dropped, and new
connections work. The drivers that are not development dependencies are tested if they are installed.
"""

import gc
import os
import socket
import subprocess
from contextlib import ExitStack, closing, contextmanager
from importlib.util import find_spec
from threading import Timer

import pytest
import sqlalchemy
from django.db import OperationalError, connections
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import dida
from dida.process.clock import monotonic
from dida.sql import keepalive
from dida.sql.errors import Failure
from dida.testing import run_chain
from tests.support.programs import needs, private_network
from tests.support.sql_sites import BACKENDS, Site
from tools.harness.databases import MariaDB, NotInstalled, PostgreSQL

pytestmark = [pytest.mark.system, needs("nft")]

DRIVERS = {
    "postgresql+psycopg": "psycopg",
    "postgresql+psycopg_async": "psycopg",
    "postgresql+psycopg2": "psycopg2",
    "postgresql+pg8000": "pg8000",
    "postgresql+asyncpg": "asyncpg",
    "mysql+pymysql": "pymysql",
    "mysql+mysqldb": "MySQLdb",
    "mysql+aiomysql": "aiomysql",
    "mysql+asyncmy": "asyncmy",
    "mysql+mysqlconnector": "mysql",
    "mysql+mysqlconnector?use_pure=true": "mysql",
    "mariadb+mariadbconnector": "mariadb",
}
"""The module of each of SQLAlchemy's drivers."""
DJANGO = {
    "postgresql+django": {},
    "postgresql+django-pool": {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}},
    "mysql+django": {},
}
TIMEOUT_SECONDS = 2


def available(*drivers):
    """Return the parameters for those drivers that are installed, and whose server is in TESTS_DATABASES."""
    backends = {driver: "postgresql" if driver.startswith("postgresql") else "mariadb" for driver in drivers}
    return [
        pytest.param(driver, id=f"{backend}-{driver.partition('+')[2]}")
        for driver, backend in backends.items()
        if backend in BACKENDS and (driver in DJANGO or find_spec(DRIVERS[driver]))
    ]


def nft(*words):
    subprocess.run(["nft", *words], check=True)


class Machine:
    """A database server with DIDA's tables, whose open connections can fall silent."""

    def __init__(self, server):
        self._server = server
        self.is_postgresql = isinstance(server, PostgreSQL)
        self.address = f"{server.user}@127.0.0.1:{server.port}/shop"
        self.url = f"{'postgresql+psycopg' if self.is_postgresql else 'mysql+pymysql'}://{self.address}"
        server.create_database("shop")
        self._engine = sqlalchemy.create_engine(self.url, poolclass=sqlalchemy.NullPool)
        dida.sql.tables(metadata := sqlalchemy.MetaData())
        metadata.create_all(self._engine)

    def sleep(self, seconds):
        return f"SELECT {'pg_sleep' if self.is_postgresql else 'sleep'}({seconds})"

    def vanish(self):
        with closing(self._server.connect()) as connection, connection.cursor() as cursor:
            if self.is_postgresql:
                cursor.execute("SELECT pid, client_port FROM pg_stat_activity WHERE datname = 'shop'")
            else:
                cursor.execute("SELECT id, host FROM information_schema.processlist WHERE db = 'shop'")
            for id, client in cursor.fetchall():
                if port := str(client or "").rpartition(":")[2]:
                    nft("add", "element", "ip", "lost", "ports", f"{{ {port} }}")
                    cursor.execute(f"SELECT pg_terminate_backend({id})" if self.is_postgresql else f"KILL {id}")


@pytest.fixture(scope="module")
def machine_for():
    """A function that returns the server for a driver. All servers are in a network of their own."""
    machines = {}

    def start(driver):
        kind = PostgreSQL if driver.startswith("postgresql") else MariaDB
        if kind not in machines:
            try:
                machines[kind] = Machine(servers.enter_context(kind()))
            except NotInstalled as problem:
                pytest.skip(str(problem))
        return machines[kind]

    with private_network(), ExitStack() as servers:
        chain = "chain input { type filter hook input priority 0; tcp sport @ports drop; tcp dport @ports drop; }"
        nft(f"table ip lost {{ set ports {{ type inet_service; }}; {chain}; }}")
        yield start


@pytest.fixture(autouse=True)
def _short_limits(monkeypatch):
    monkeypatch.setattr(keepalive, "PROBE_SECONDS", 1)
    monkeypatch.setattr(keepalive, "SILENCE_SECONDS", TIMEOUT_SECONDS)


@contextmanager
def database(machine, driver, has_checks=False):
    """Yield a database whose pool already has a connection, which only the application has used."""
    if driver in DJANGO:
        with closing(Site("django", "postgresql" if machine.is_postgresql else "mariadb", machine.url)) as site:
            connection = connections["default"]
            connection.settings_dict.update(DJANGO[driver], CONN_HEALTH_CHECKS=has_checks, CONN_MAX_AGE=0)
            connection.ensure_connection()
            connection.health_check_done = False
            if "OPTIONS" in DJANGO[driver]:
                connection.close()
            try:
                yield site.db
            finally:
                if machine.is_postgresql:
                    connection.close()
                    connection.close_pool()
        return

    scheme, mark, query = driver.partition("?")
    url = sqlalchemy.make_url(f"{scheme}://{machine.address}{mark}{query}")
    if url.get_dialect().is_async:
        sessions = async_sessionmaker(create_async_engine(url, pool_pre_ping=has_checks))
        with closing(dida.sql.SQLAlchemy(sessions)) as db:
            db.rows("SELECT 1")
            yield db
        return

    engine = sqlalchemy.create_engine(url, pool_pre_ping=has_checks)
    engine.connect().close()
    with closing(dida.sql.SQLAlchemy(sessionmaker(engine))) as db:
        yield db
    engine.dispose()


def run_step(db, body):
    """Run a blocking function as an SQL step, and return the number of attempts."""

    async def awaited() -> None:
        await db.call_async(body)

    def blocking() -> None:
        body()

    step = dida.operator(db.transaction(awaited if db.is_async else blocking), timeout=10 * TIMEOUT_SECONDS)
    return run_chain(step).steps[0].attempt


@pytest.mark.filterwarnings("ignore:Unclosed connection <aiomysql")  # asyncio has closed its socket
@pytest.mark.parametrize("driver", available(*DRIVERS, *DJANGO))
def test_a_step_is_repeated_when_the_server_falls_silent(machine_for, driver):
    machine, starts = machine_for(driver), []

    def body():
        starts.append(monotonic())
        if len(starts) > 1:
            return
        Timer(0.3, machine.vanish).start()
        db.current().rows(machine.sleep(5))

    with database(machine, driver) as db:
        assert run_step(db, body) == 1
    gc.collect()
    first, second = starts
    assert TIMEOUT_SECONDS / 2 < second - first < 4 * TIMEOUT_SECONDS


@pytest.mark.parametrize("has_checks", [False, True], ids=["unchecked", "checked"])
@pytest.mark.parametrize("driver", available("postgresql+psycopg", "mysql+pymysql", *DJANGO))
def test_a_transaction_gives_up_a_pooled_connection_to_a_silent_server(machine_for, driver, has_checks):
    machine = machine_for(driver)
    with database(machine, driver, has_checks) as db:
        machine.vanish()
        began = monotonic()
        if has_checks:
            db.rows("SELECT 1")
        else:
            with pytest.raises((sqlalchemy.exc.OperationalError, OperationalError)) as caught:
                db.rows("SELECT 1")
            assert db.failure(caught.value) is Failure.DISCONNECTED
        assert TIMEOUT_SECONDS / 2 < monotonic() - began < 4 * TIMEOUT_SECONDS
        assert db.rows("SELECT 1") == [(1,)]


def test_a_slow_query_is_not_interrupted(machine_for):
    machine = machine_for("postgresql+psycopg")
    with database(machine, "postgresql+psycopg") as db:
        assert len(db.rows(machine.sleep(2 * TIMEOUT_SECONDS))) == 1


def test_a_server_that_reads_slowly_is_not_taken_for_dead(machine_for):
    machine, starts = machine_for("postgresql+psycopg"), []

    def body():
        starts.append(monotonic())
        rows = [{"seconds": 2 * TIMEOUT_SECONDS, "text": ""}, *[{"seconds": 0, "text": "x" * 2**16}] * 400]
        db.session.execute(sqlalchemy.text("SELECT pg_sleep(:seconds), length(:text)"), rows)

    with database(machine, "postgresql+psycopg") as db:
        run_step(db, body)
    assert len(starts) == 1


def test_the_timeout_is_lifted_only_for_a_while():
    def timeout():
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)

    with socket.socket() as connection:
        keepalive.limit_silence(connection)
        with keepalive.allowing_slow_reads(connection):
            assert timeout() == 0
        assert timeout() == 1000 * TIMEOUT_SECONDS


def test_the_applications_own_timeout_and_blocking_mode_stay():
    with socket.socket() as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 300_000)
        socket.setdefaulttimeout(5)
        try:
            keepalive.limit_silence(connection)
        finally:
            socket.setdefaulttimeout(None)
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 300_000
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert os.get_blocking(connection.fileno())
