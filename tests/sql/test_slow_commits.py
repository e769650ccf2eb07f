"""On real workers and PostgreSQL, a COMMIT that outlasts its step's time limit still counts."""

import pytest

import dida
from tests.sql.support.step_hosts import SETTINGS
from tests.support.apps import System, write

SLOW_COMMITS = (
    "DROP TABLE IF EXISTS entries",
    "CREATE TABLE entries (id int)",
    "CREATE OR REPLACE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(4); RETURN NULL;"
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
TASKS = """
import time
import dida
from django_tasks import signals, task

db = dida.sql.Django()

@task
@dida.operator(name="book", timeout=1)
@db.transaction
def book(id, pause=0):
    db.current().insert("entries", id=id)
    time.sleep(pause)

@task
@dida.operator(name="book_apart", timeout=2, isolation="pool")
@db.transaction
def book_apart(id, pause=0):
    book.func(id, pause)

def hear(run, what):
    db.execute("INSERT INTO heard VALUES (:run, :what)", run=run, what=what)

def finished(task_result, **kwargs):
    hear(task_result.id, task_result.status.name)

signals.task_finished.connect(finished)

@dida.on_abort
def aborted(ctx, error):
    hear(ctx.run, "abort")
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


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize(("orm", "backend"), [("django", "postgresql")])
def test_hooks_hear_no_timeout_of_a_task_that_has_committed(site, db, tmp_path):
    for statement in (*SLOW_COMMITS, "CREATE TABLE heard (run text, what text)"):
        db.execute(statement)
    settings = f"{SETTINGS}DATABASES = {{'default': {site.django_database!r}}}"
    project = '[app]\nmodules = ["jobs"]\ndjango = "settings"\n'
    write(tmp_path, {"jobs.py": TASKS, "settings.py": settings, "dida.toml": project})
    with System(tmp_path) as system:
        system.worker("--app", "dida.toml")
        with system.connect() as client:
            *committed, hung = [client.submit(*call) for call in [("book", 1), ("book_apart", 2), ("book", 3, 30)]]
            for run in committed:
                run.result(timeout=20)
            with pytest.raises(dida.RunFailed, match="did not return"):
                hung.result(timeout=20)
    heard = db.rows("SELECT run, what FROM heard")
    assert sorted(row for row in heard if row[0] != hung.id) == sorted((run.id, "SUCCESSFUL") for run in committed)
    assert {what for run, what in heard if run == hung.id} == {"abort", "FAILED"}
