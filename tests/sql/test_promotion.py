"""A real standby is promoted under load, and the database's name follows late."""

import re
from contextlib import ExitStack, closing

import pytest
import sqlalchemy

import dida
from dida.process.clock import time_of_day
from tests.sql.support.relay import row_of
from tests.support.postgres import Postgres
from tests.support.sql_sites import Site
from tools.harness.commit_cutter import CommitCutter
from tools.harness.databases import Standby
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

pytestmark = [pytest.mark.system, pytest.mark.long]

STEP = """
import time
import dida

def insert(number):
    db.current().insert("entries", number=number)
    time.sleep(0.05)

@dida.operator(name="book")
@db.transaction
{prefix}def book(number: int) -> None:
    {call}
"""
BLOCKING = STEP.format(prefix="", call="insert(number)")
ASYNC = STEP.format(prefix="async ", call="await db.call_async(lambda: insert(number))")


def url_of(port):
    return f"postgresql+psycopg://postgres@127.0.0.1:{port}/postgres"


def transaction_on(server):
    return sqlalchemy.create_engine(url_of(server.port), poolclass=sqlalchemy.NullPool).begin()


def column(server, query):
    with transaction_on(server) as connection:
        return connection.exec_driver_sql(query).scalars().all()


def test_a_late_name_loses_and_fails_nothing(orm, tmp_path):
    metadata = sqlalchemy.MetaData()
    outbox, _ = dida.sql.tables(metadata)
    sqlalchemy.Table("entries", metadata, sqlalchemy.Column("number", sqlalchemy.Integer))

    def send(server, numbers):
        rows = [row_of(str(number), "book", created_at=time_of_day()) for number in numbers]
        with transaction_on(server) as connection:
            connection.execute(outbox.insert(), rows)
        return [row["run_id"] for row in rows]

    with ExitStack() as stack:
        primary = stack.enter_context(Postgres())
        with transaction_on(primary) as connection:
            metadata.create_all(connection)
        standby = stack.enter_context(Standby(primary))
        name = stack.enter_context(CommitCutter(primary.port, share=0))
        with closing(Site(orm, "postgresql", url_of(name.port))) as site:
            (tmp_path / "shop.py").write_text(site.source + (ASYNC if orm == "async" else BLOCKING))
        system = stack.enter_context(DurableSystem(tmp_path, "s1 w1 sc1", worker="--modules shop --threads 4"))
        client = stack.enter_context(system.connect())

        runs = send(primary, range(100))
        until("steps are committing", lambda: column(primary, "SELECT number FROM entries"), 60)
        standby.switch_over()
        runs += send(standby, range(100, 120))
        late = [client.options(durable=True).submit("book", number).id for number in range(120, 130)]

        def has_problem(pattern):
            return re.search(pattern, system.nodes["sc1"].ask("status"))

        until("a step has met the demoted server", lambda: has_problem('waiting for its database[^"]*read-only'), 60)
        until("so has the relay", lambda: has_problem('is failing[^"]*read-only'), 60)
        name.server_port = standby.port
        runs += late + send(standby, range(130, 150))

        assert [client.find(run).outcome(60).reason for run in runs] == [""] * 150
        assert column(standby, "SELECT number FROM entries ORDER BY number") == list(range(150))
        until("the relay is well again", lambda: not has_problem("is failing"), 60)
