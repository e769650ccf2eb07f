"""Whatever reason a server gives for refusing a connection, that is an outage."""

from contextlib import closing

import pytest
import sqlalchemy

import dida
from dida.sql.step import StepTransaction
from tests.sql.support.relay import scheduler  # noqa: F401 - a fixture
from tests.support.sql_sites import BACKENDS, Site

pytestmark = pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=pytest.mark.system) for name in BACKENDS if name in ("postgresql", "mariadb")]
)


@pytest.fixture
def site(orm, backend, emptied_database):
    """An application whose database does not exist."""
    url = sqlalchemy.make_url(emptied_database(backend)).set(database="absent")
    with closing(Site(orm, backend, str(url))) as site:
        yield site


def test_a_step_waits_and_quotes_the_refusal(db, dida_client, monkeypatch):
    def pay() -> None: ...

    async def pay_async() -> None: ...

    monkeypatch.setattr(StepTransaction, "_pause", lambda self, number: None)
    task = dida.task(db.transaction(pay_async if db.is_async else pay))
    status = task.enqueue().status()
    assert status["state"] == "going on"
    assert "absent" in status["last_error"]


def test_the_relay_quotes_the_refusal(scheduler):  # noqa: F811
    scheduler.round_after()
    assert "absent" in scheduler.relay.problem
