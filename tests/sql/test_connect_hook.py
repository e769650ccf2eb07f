"""An error in SQLAlchemy's `do_connect`, as from fetching a token, is an outage."""

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.orm import sessionmaker

from dida.sql import SQLAlchemy, registry
from dida.sql.errors import Failure


def test_any_error_of_the_hook_is_an_outage(monkeypatch):
    monkeypatch.setattr(registry, "register", lambda database: None)
    engine = create_engine("sqlite://")
    db = SQLAlchemy(sessionmaker(engine))

    @event.listens_for(engine, "do_connect")
    def fetch_token(*arguments):
        raise LookupError("no credentials")

    with pytest.raises(LookupError) as raised:
        db.run(lambda connection: connection.rows("SELECT 1"))
    assert db.failure(raised.value) is Failure.DISCONNECTED
    assert db.failure(LookupError("elsewhere")) is None
