"""How long a peer's `forbidden` stays among a node's problems."""

from types import SimpleNamespace

import pytest
from twisted.internet.testing import MemoryReactorClock

from dida.protocols.access.refusers import Refusers
from dida.protocols.line_client import LineClient, ReconnectingClient
from dida.protocols.wire.messages import Ping
from tests.support.desk import Wire


@pytest.fixture
def refused():
    """A link in memory whose first request was forbidden."""
    clock, refusers = MemoryReactorClock(), Refusers("w1")
    recorder = SimpleNamespace(refusers=refusers, barrier=None, tap=lambda address: None)
    link = ReconnectingClient(clock, "127.0.0.1", 1, recorder=recorder)
    client, wire = LineClient(clock, link), Wire()
    client.makeConnection(wire)

    def answer(reply):
        client.ask(Ping(), 5)
        clock.advance(0)
        client.dataReceived(f"{wire.lines()[-1].split()[0]} {reply}\r\n".encode())

    answer("error forbidden no")
    assert refusers.problems() == ["127.0.0.1:1 refuses w1: no"]
    return SimpleNamespace(link=link, answer=answer, problems=refusers.problems)


def test_a_refusal_stands_although_other_requests_are_served(refused):
    refused.answer("ok")
    assert refused.problems()


def test_a_refusal_ends_when_its_link_is_stopped(refused):
    """A pool stops a link as soon as it breaks, so that link never finds out that its node is gone."""
    refused.link.stop()
    assert not refused.problems()


def test_a_refusal_ends_when_its_node_is_gone(refused):
    refused.link.on_lost(refused.link.client)
    refused.link._retry(1)
    assert refused.problems()
    refused.link._retry(2)
    assert not refused.problems()
