"""With a schema for each tenant, a row is either sent or reported."""

import pytest
import sqlalchemy

import dida
from dida.sql.checks import check_databases
from tests.sql.support.relay import insert, row_of, scheduler  # noqa: F401 - a fixture
from tests.sql.support.sending import length, unsent

on_postgresql = pytest.mark.parametrize("backend", [pytest.param("postgresql", marks=pytest.mark.system)])


@pytest.mark.parametrize("backend", ["sqlite"])
@pytest.mark.parametrize("orm", ["sqlalchemy", "async"])
def test_a_schema_translate_map_does_not_move_the_row(site, db):
    engine = site.engine.execution_options(schema_translate_map={None: "tenant"})

    async def request():
        async with site.sessions(bind=engine) as session, session.begin():
            db.using(session).submit(length, "a")

    if db.is_async:
        site.run(request())
    else:
        with site.sessions(bind=engine) as session, session.begin():
            db.using(session).submit(length, "a")
    assert len(unsent(db)) == 1


@pytest.fixture
def in_tenant(site):
    """A function that runs a statement with the search path of a tenant, who has a copy of DIDA's tables."""
    engine = sqlalchemy.create_engine(site.url, poolclass=sqlalchemy.NullPool)
    metadata = sqlalchemy.MetaData()
    dida.sql.tables(metadata)

    def execute(statement):
        with engine.begin() as connection:
            connection.exec_driver_sql('SET search_path = "Acme\'s", public')
            connection.execute(statement)

    execute(sqlalchemy.text('CREATE SCHEMA "Acme\'s"'))
    for table in metadata.sorted_tables:
        execute(sqlalchemy.schema.CreateTable(table))
    yield execute
    execute(sqlalchemy.text('DROP SCHEMA "Acme\'s" CASCADE'))


def insertion(table, **row):
    return sqlalchemy.table(table, *map(sqlalchemy.column, row)).insert().values(row)


@on_postgresql
@pytest.mark.parametrize("orm", ["django", "async"])
def test_an_outbox_that_no_relay_reads_is_reported(db, scheduler, in_tenant):  # noqa: F811
    (warning,) = check_databases(timeout=60)
    assert 'no relay reads the outbox in the schema "Acme\'s"' in warning
    scheduler.round_after()
    scheduler.round_after()
    assert scheduler.relay.problem == ""

    in_tenant(insertion("dida_outbox", **row_of("stranded")))
    insert(db, row_of("a"))
    assert scheduler.round_after(60) == [["a"]]
    assert 'no relay reads the outbox in the schema "Acme\'s"' in scheduler.relay.problem

    in_tenant(insertion("dida_receipts", step_key="dida:identity", result="from another application's relay"))
    scheduler.round_after(60)
    scheduler.round_after()
    assert (scheduler.relay.problem, check_databases(timeout=60)) == ("", [])
