"""A stream of events is fetched no faster than its client reads it."""

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from dida.client.requests.conversation import Conversation
from dida.http.backpressure import STREAM_STALL_SECONDS
from dida.http.events import Event, StreamEvents
from dida.http.exchange import Response
from dida.http.server import Gateway
from tests.http.support import _Transport


def test_nothing_is_fetched_for_a_client_without_room_and_then_it_is_disconnected():
    clock, pages, transport = Clock(), [], _Transport()
    talk = Conversation(["localhost:1"], "test", clock.seconds)
    responses = [Response(200, events=StreamEvents(talk, "r", 0))]

    def drive(call):
        if responses:
            return succeed(responses.pop())
        pages.append(Deferred())
        return pages[-1]

    def fill():
        transport.producer.pauseProducing()
        pages[-1].callback([Event("item", "1", {})])

    channel = Gateway(clock, talk, drive, lambda name: (), dict).buildProtocol(None)
    channel.callLater = clock.callLater
    channel.makeConnection(transport)
    channel.dataReceived(b"GET /v1/runs/r/stream HTTP/1.1\r\nHost: x\r\n\r\n")
    fill()
    clock.advance(STREAM_STALL_SECONDS - 1)
    assert len(pages) == 1
    transport.producer.resumeProducing()
    fill()
    clock.advance(STREAM_STALL_SECONDS - 1)
    assert (len(pages), transport.aborted) == (2, False)
    clock.advance(1)
    assert (len(pages), transport.aborted) == (2, True)
