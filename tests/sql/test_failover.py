"""After a failover, steps and the relay leave a server that has become read-only."""

from contextlib import closing

import pytest
import sqlalchemy

import dida
from dida.functions.retry import Unsettled
from dida.sql.step import StepTransaction
from dida.testing import run_chain
from tests.sql.support.relay import insert, row_of, scheduler  # noqa: F401 - a fixture
from tests.sql.support.sql_steps import add, balance, step  # noqa: F401 - a fixture
from tests.support.sql_sites import BACKENDS

pytestmark = pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=pytest.mark.system) for name in BACKENDS if name in ("postgresql", "mariadb")]
)


class Name:
    """Stands in for the database's host name. A connection that is opened before `move` stays read-only."""

    def __init__(self, site):
        self._site = site
        self._engine = sqlalchemy.create_engine(site.url, isolation_level="AUTOCOMMIT")
        self.execute("INSERT INTO accounts VALUES (1, 0)")
        self._set_read_only(True)

    def execute(self, sql):
        with self._engine.connect() as connection:
            connection.exec_driver_sql(sql)

    def move(self):
        self._set_read_only(False)

    def close(self):
        self.move()
        self._engine.dispose()

    def _set_read_only(self, value):
        if self._site.backend == "mariadb":
            self.execute(f"SET GLOBAL tx_read_only = {value}")
        else:
            self.execute(f"ALTER DATABASE {self._engine.url.database} SET default_transaction_read_only = {value}")


@pytest.fixture
def name(site):
    with closing(Name(site)) as name:
        yield name


def test_a_step_reconnects_until_the_name_has_moved(db, step, name, monkeypatch):  # noqa: F811
    def pay() -> None:
        add(db, 1)

    monkeypatch.setattr(StepTransaction, "_pause", lambda self, number: number == 3 and name.move())
    assert run_chain(step(pay)).steps[0].attempt == 1
    assert balance(db) == 1


@pytest.mark.parametrize("orm", ["django"])
def test_a_step_waits_for_a_writable_server_and_does_not_fail(db, name, monkeypatch, dida_client):
    @dida.operator
    @db.transaction
    def pay() -> None:
        add(db, 1)

    def wait(problem, cause):
        waits.append(cause)
        if len(waits) == 3:
            name.move()
        original(problem, cause)

    waits, original = [], Unsettled.__init__
    monkeypatch.setattr(Unsettled, "__init__", wait)
    monkeypatch.setattr(StepTransaction, "_pause", lambda self, number: None)
    dida_client.call(pay)
    assert (len(waits), balance(db)) == (3, 1)


def test_a_read_only_error_of_the_body_is_its_own(db, step):  # noqa: F811
    runs = []

    def pay() -> None:
        runs.append(1)
        if db.vendor == "mysql":
            db.current().execute("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290, MESSAGE_TEXT = 'read-only'")
        db.current().execute("SET TRANSACTION READ ONLY")

    with pytest.raises(Exception, match="read-only"):
        run_chain(step(pay))
    assert runs == [1]


def test_an_idle_relay_notices_a_read_only_server_and_leaves_it(db, name, scheduler):  # noqa: F811
    scheduler.round_after()
    assert "read" in scheduler.relay.problem.lower()
    assert scheduler.relay.is_database_failing
    name.move()
    insert(db, row_of("a"))
    assert scheduler.round_after(1) == [["a"]]
    assert (scheduler.relay.problem, scheduler.relay.is_database_failing) == ("", False)
