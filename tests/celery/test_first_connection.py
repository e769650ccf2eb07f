"""A process that first needs the system during an outage."""

import pytest
from kombu.exceptions import OperationalError

from dida.celery import client
from dida.client.requests.conversation import Conversation
from dida.client.sending import shared
from dida.errors import Unavailable


@pytest.fixture
def outage(monkeypatch):
    """The errors of the next attempts to find the system."""
    errors = [Unavailable("no server answers")]

    def find(self, timeout):
        yield from ()
        if errors:
            raise errors.pop()

    monkeypatch.setattr(Conversation, "find", find)
    yield errors
    shared.close_all()


def connect():
    return client.connected(client.destination_of("dida://localhost:1", None, "broker_url"), "store a result")


def test_a_task_waits_for_the_system(outage):
    token = client.collector.set(object())
    try:
        with connect():
            assert outage == []
    finally:
        client.collector.reset(token)


def test_a_web_request_fails_at_once(outage):
    with pytest.raises(OperationalError, match="no server answers"), connect():
        pass
