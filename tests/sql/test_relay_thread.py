"""What a relay's thread tells its worker, and what it hides from tracing."""

from contextvars import copy_context
from threading import Event

import pytest
import sqlalchemy
from opentelemetry.context import get_value
from opentelemetry.sdk.trace import TracerProvider

from dida.errors import Unavailable
from dida.sql import relay_process
from dida.sql.errors import Failure
from tests.sql.support.relay import insert, row_of, scheduler  # noqa: F401 - a fixture

pytestmark = pytest.mark.parametrize("backend", ["sqlite"])


@pytest.fixture
def has_progressed(scheduler, monkeypatch):  # noqa: F811
    """A function that runs the thread's loop for one round."""

    def stop(seconds):
        raise InterruptedError

    def run():
        progress = Event()
        with pytest.raises(InterruptedError):
            copy_context().run(relay_process.keep_relaying, scheduler.relay, "shop", progress)
        return progress.is_set()

    monkeypatch.setattr(relay_process, "sleep", stop)
    return run


@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_a_round_that_the_database_fails_is_no_progress(db, scheduler, has_progressed):  # noqa: F811
    assert has_progressed()
    insert(db, row_of("a"))
    scheduler.verdicts = {"a": Unavailable("a new process would not find a leader either")}
    assert has_progressed()
    db.execute("DROP TABLE dida_outbox")
    assert not has_progressed()


@pytest.mark.parametrize("orm", ["sqlalchemy", "async"])
def test_polls_are_not_traced(site, has_progressed):
    tracer = TracerProvider(shutdown_on_exit=False).get_tracer("instrumentation")
    seen = set()

    def on_statement(*arguments):
        seen.add((get_value("suppress_instrumentation"), tracer.start_span("query").is_recording()))

    sqlalchemy.event.listen(getattr(site.engine, "sync_engine", site.engine), "before_cursor_execute", on_statement)
    has_progressed()
    assert seen == {(True, False)}


@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_a_connection_to_a_server_that_is_out_of_service_is_not_used_again(site, db, monkeypatch):
    """A Galera node that has left its cluster keeps its connections, and refuses every statement."""
    monkeypatch.setattr("dida.sql.database.classify", lambda vendor, error: Failure.DISCONNECTED)
    db.rows("SELECT 1")
    connections = []
    sqlalchemy.event.listen(site.engine, "connect", lambda *arguments: connections.append(1))
    with pytest.raises(sqlalchemy.exc.DBAPIError):
        db.rows("SELECT refused")
    db.rows("SELECT 1")
    assert connections == [1]
