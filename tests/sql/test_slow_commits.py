"""On real workers and PostgreSQL, a COMMIT that outlasts its step's time limit still counts."""

import pytest

import dida
from tests.support.apps import System, write

SLOW_COMMITS = (
    "CREATE TABLE entries (id int)",
    "CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(4); RETURN NULL;"
    " EXCEPTION WHEN query_canceled THEN RETURN NULL; END'",  # psycopg cancels the query of a terminated process
    "CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON entries INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION linger()",
)
STEPS = """
import time
import dida
from celery import Celery

app = Celery("jobs", broker="dida://")
app.conf.broker_transport = "dida.celery:Transport"

@dida.operator(timeout=2)
@db.transaction
def book(id: int, pause: int = 0) -> int:
    db.current().insert("entries", id=id)
    time.sleep(pause)
    return id

@dida.operator
@db.transaction
def unbook(id: int) -> None:
    db.current().execute("DELETE FROM entries WHERE id = :id", id=id)

@dida.flow
async def trip(flow: dida.Flow, id: int) -> None:
    await flow.options(undo=unbook).call(book, id)
    raise ValueError("declined")

@app.task(name="charge", time_limit=2)
@db.transaction
def charge(id: int) -> int:
    db.current().insert("entries", id=id)
    return id
"""


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "postgresql")])
def test_a_step_ends_as_its_transaction_did(site, db, tmp_path):
    for statement in SLOW_COMMITS:
        db.execute(statement)
    write(tmp_path, {"jobs.py": site.source + STEPS, "dida.toml": '[app]\nmodules = ["jobs"]\ncelery = "jobs:app"\n'})
    with System(tmp_path) as system:
        system.worker("--app", "dida.toml")
        with system.connect() as client:
            calls = [("book", 1), ("charge", 2), ("trip", 3), ("book", 4, 4)]
            step, task, flow, too_slow = [client.submit(*call) for call in calls]
            assert [run.result(timeout=20).output for run in (step, task)] == ["1", "2"]
            for run, reason in [(flow, "declined"), (too_slow, "did not return within 2.0 s")]:
                with pytest.raises(dida.RunFailed, match=reason):
                    run.result(timeout=20)
    assert db.rows("SELECT id FROM entries ORDER BY id") == [(1,), (2,)]
