"""The asking side of the line protocol: in memory, and over TCP."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_twisted
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.logger import LogEvent
from twisted.python.failure import Failure
from twisted.test.iosim import FakeTransport, connect

from dida import errors
from dida.errors import DidaError, Unavailable, Unreachable
from dida.protocols import line_client
from dida.protocols.connections import tls
from dida.protocols.line_client import LineClient, LineClientListener, LinkListener, ReconnectingClient
from dida.protocols.line_server import LineServerFactory
from dida.protocols.node_commands import ok
from dida.protocols.security.identity import Identity
from dida.protocols.wire.messages import Error, Ok, Ping, Read, Request, Write
from tests.support.desk import Desk, Listener, Nod, Wire, cut, run_until
from tests.support.fakes import refused, the_reactor

# --- the asking side ----------------------------------------------------------------------------


class Asker:
    """A LineClient on a transport in memory."""

    def __init__(self, max_line: int = 1000, max_sent: int = 0) -> None:
        self.clock = Clock()
        self.client = LineClient(self.clock, LineClientListener(), max_line, max_sent)
        self.wire = Wire()
        self.client.makeConnection(self.wire)
        self.replies: list[Any] = []

    def ask(self, request: Request, timeout: float = 5.0) -> None:
        """Ask; the reply, or the failure's exception, goes to `replies`."""
        self.client.ask(request, timeout).addBoth(
            lambda result: self.replies.append(result.value if isinstance(result, Failure) else result)
        )

    def sent(self) -> list[str]:
        self.clock.advance(0)
        return self.wire.lines()

    def hear(self, *said: str) -> list[Any]:
        """What is new in `replies` after the peer said some lines."""
        before = len(self.replies)
        self.client.dataReceived("".join(f"{line}\r\n" for line in said).encode())
        return self.replies[before:]

    def hang_up(self) -> None:
        self.client.connectionLost(Failure(ConnectionDone()))


@pytest.fixture
def asker() -> Iterator[Asker]:
    asker = Asker()
    yield asker
    if asker.client.connected:
        asker.hang_up()
    assert asker.clock.getDelayedCalls() == []


@pytest.mark.parametrize(
    ("kind", "outcome"), [("scheduler", Unavailable), ("worker", Unavailable), ("http", Unavailable), ("admin", Error)]
)
def test_a_removed_node_is_cut_off_and_a_removed_client_is_refused(asker, monkeypatch, kind, outcome):
    """A node would pass the refusal on to requests and steps that another machine can serve."""
    monkeypatch.setattr(tls, "_mine", [SimpleNamespace(identity=Identity("dida", kind, "me"))])
    asker.ask(Ping())
    asker.ask(Ping())
    removed, other = asker.hear('#1 error forbidden removed {"removed": true}', "#2 error forbidden no")
    assert isinstance(removed, outcome)
    assert other == Error(errors.FORBIDDEN, ("no",))


def test_many_requests_in_flight(asker: Asker) -> None:
    """Requests of one iteration go out together, each under its own tag; replies find theirs in any order."""
    for key in "abc":
        asker.ask(Read(key))
    assert asker.sent() == ["#1 read a", "#2 read b", "#3 read c"]
    assert asker.hear("#3 ok c", "#1 no 4.1 x") == [Ok(("c",)), *asker.replies[1:2]]
    assert asker.hear("#2 error unavailable later")[0].code == "unavailable"


@pytest.fixture
def sharer() -> Iterator[Asker]:
    """One whose requests share lines, of at most 60 bytes."""
    sharer = Asker(max_sent=120)
    yield sharer
    sharer.hang_up()
    assert sharer.clock.getDelayedCalls() == []


def nods(asker: Asker, *numbers: int) -> None:
    for number in numbers:
        asker.ask(Nod(number=number))


def test_requests_of_one_iteration_share_a_line_and_its_reply(sharer: Asker) -> None:
    """Those between nodes, in their order; a single one is a line as any other, and so is one with words."""
    nods(sharer, 1)
    assert sharer.sent() == ['#1 nod {"number":1}']
    nods(sharer, 2, 3)
    sharer.ask(Read("k"))
    nods(sharer, 5)
    assert sharer.sent() == [
        '#4 several {"first":2,"lines":[["nod",{"number":2}],["nod",{"number":3}]]}',
        "#5 read k",
        '#6 nod {"number":5}',
    ]
    assert sharer.hear("#1 ok") == [Ok()]
    assert sharer.hear("#4 ok") == [Ok(), Ok()]
    assert sharer.hear("#6 ok", "#5 ok v") == [Ok(), Ok(("v",))]


def test_the_first_request_of_an_iteration_waits_for_the_others(sharer: Asker) -> None:
    nods(sharer, 1, 2)
    assert sharer.sent() == ['#3 several {"first":1,"lines":[["nod",{"number":1}],["nod",{"number":2}]]}']


def test_an_urgent_request_leaves_an_idle_connection_at_once(sharer: Asker, monkeypatch) -> None:
    monkeypatch.setattr(Nod, "is_urgent", True)
    nods(sharer, 1)
    assert sharer.wire.lines() == ['#1 nod {"number":1}']


def test_replies_that_are_not_shared(sharer: Asker) -> None:
    """The shared reply names the requests that get one of their own, before or after it."""
    nods(sharer, 1)
    sharer.sent()
    nods(sharer, 2, 3, 4)
    assert len(sharer.sent()) == 1
    assert sharer.hear("#3 error unavailable later") == [Error("unavailable", ("later",))]
    assert sharer.hear('#5 ok {"apart":[3,4]}') == [Ok()]
    assert sharer.hear("#4 ok word") == [Ok(("word",))]


def test_a_shared_line_is_bounded(sharer: Asker) -> None:
    """As many requests share a line as have room on it."""
    nods(sharer, *range(1, 10))
    shared = [line for line in sharer.sent() if "several" in line]
    assert [line.count("nod") for line in shared] == [5, 4]


def test_a_shared_line_without_a_reply(sharer: Asker) -> None:
    """Each request has its own time-out, however many share the line."""
    nods(sharer, 1)
    sharer.sent()
    sharer.ask(Nod(number=2), timeout=1)
    sharer.ask(Nod(number=3), timeout=2)
    sharer.sent()
    sharer.clock.advance(1)
    assert [problem.code for problem in sharer.replies] == [errors.TIMED_OUT]
    sharer.clock.advance(1)
    assert [problem.code for problem in sharer.replies] == [errors.TIMED_OUT] * 2
    assert sharer.hear("#4 ok") == []


def test_what_no_line_of_the_peer_has_room_for_is_not_sent(sharer: Asker) -> None:
    """The peer would cut the connection, with all that is in flight on it."""
    sharer.ask(Read("k" * 100))
    sharer.ask(Nod(number=1, to="x" * 100))
    assert [problem.code for problem in sharer.replies] == [errors.LINE_TOO_LONG] * 2
    assert sharer.sent() == []
    sharer.ask(Read("k"))
    assert sharer.sent() == ["#1 read k"]


def test_a_bug_in_the_processing_of_one_reply(asker: Asker, logged_errors: list[LogEvent]) -> None:
    """Others get theirs all the same."""

    def fail(came: object) -> None:
        raise ZeroDivisionError

    asker.client.send(Read("a"), 5, fail)
    asker.client.send(Read("b"), 1, fail)
    asker.client.send(Read("c"), 5, fail)
    asker.ask(Read("d"))
    asker.sent()
    asker.clock.advance(1)
    assert asker.hear("#1 ok") == []
    asker.hang_up()
    assert [type(problem) for problem in asker.replies] == [Unavailable]
    assert len(logged_errors) == 3
    logged_errors.clear()


def test_an_answer_that_is_too_late_is_an_error_and_bothers_nobody(asker: Asker) -> None:
    """Each request has its own time-out; a reply that comes afterwards is dropped, and never another's."""
    asker.ask(Read("a"), timeout=5)
    asker.ask(Read("b"), timeout=1)
    asker.sent()
    asker.clock.advance(1)
    assert [problem.code for problem in asker.replies] == [errors.TIMED_OUT]
    assert asker.hear("#2 ok b") == []
    assert asker.hear("#1 ok a") == [Ok(("a",))]
    asker.clock.advance(10)
    assert len(asker.replies) == 2


def test_a_request_that_nobody_waits_for_any_more(asker: Asker) -> None:
    """A cancelled question is ended for its asker; its reply, should it come, is dropped."""
    asked = asker.client.ask(Ping(), 5)
    asked.addErrback(lambda failure: None)
    asked.cancel()
    asker.sent()
    assert asker.hear("#1 ok") == []
    assert asker.wire.closed == ""


@pytest.mark.parametrize(
    "line",
    ["ok", "#9 ok", "#x ok", "#0 ok", "#² ok", "what is this", "#1 maybe", "error line-too-long", "x" * 1001, "\0"],
)
def test_a_peer_that_answers_what_was_not_asked_is_left(asker: Asker, line: str) -> None:
    """A reply that belongs to no request means that the two sides no longer understand each other: all ends."""
    asker.ask(Ping())
    asker.sent()
    assert asker.hear(line, "#1 ok") == []
    assert asker.wire.closed == "aborted"
    asker.hang_up()
    assert [type(problem) for problem in asker.replies] == [Unavailable]


def test_a_broken_connection_ends_what_is_in_flight(asker: Asker) -> None:
    """When the connection ends, so do its requests; what is asked afterwards was certainly not sent."""
    asker.ask(Ping())
    asker.ask(Ping())
    asker.hang_up()
    assert [problem.code for problem in asker.replies] == [errors.UNAVAILABLE] * 2
    asker.ask(Ping())
    assert isinstance(asker.replies[-1], Unreachable)


def test_what_cannot_be_said_is_refused_alone(asker: Asker) -> None:
    """A request that is no text fails by itself, and leaves no trace on the connection."""
    asker.ask(Read("\ud800"))
    asker.ask(Read("a"))
    assert [problem.code for problem in asker.replies] == [errors.BAD_REQUEST]
    assert asker.sent() == ["#1 read a"]


def test_replies_in_any_pieces(asker: Asker) -> None:
    """A reply is understood however its bytes are cut."""
    for place in range(9):
        asker.ask(Ping())
        tag = asker.sent()[0].split(" ")[0]
        data = f"{tag} ok aé\r\n".encode()
        asker.client.dataReceived(data[:place])
        asker.client.dataReceived(data[place:])
        assert asker.replies[-1] == Ok(("aé",))


def test_what_waits_is_bounded(asker: Asker, monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests that wait for replies are counted, and those above the bound refused; deadlines do not pile up."""
    monkeypatch.setattr(line_client, "MAX_WAITING", 2)
    for _ in range(3):
        asker.ask(Ping())
    assert isinstance(asker.replies[0], Unreachable)
    asker.hear("#1 ok", "#2 ok")
    for number in range(3, 1000):
        asker.ask(Ping(), timeout=100)
        asker.hear(f"#{number} ok")
    assert len(asker.client._deadlines) < 100
    assert len(asker.clock.getDelayedCalls()) <= 2


def test_closing_sends_what_was_asked_first(asker: Asker) -> None:
    """A request asked just before the connection is closed still goes out; a peer that does not take it is cut."""
    asker.ask(Ping())
    asker.client.close()
    assert (asker.wire.lines(), asker.wire.closed) == (["#1 ping"], "wholly")
    asker.clock.advance(line_client.CLOSE_TIMEOUT)
    assert asker.wire.closed == "aborted"


# --- the two sides together ---------------------------------------------------------------------


@given(st.lists(st.text(), min_size=1, max_size=30), st.randoms(use_true_random=False))
def test_both_sides_understand_each_other(keys: list[str], random: Any) -> None:
    """Each of many requests in flight gets its own answer, whatever their text and the order of the answers."""
    clock = Clock()
    desk = Desk()
    factory = LineServerFactory(desk, clock, 10_000)
    client, server = LineClient(clock, LineClientListener()), factory.buildProtocol(None)
    pump = connect(server, FakeTransport(server, isServer=True), client, FakeTransport(client, isServer=False))
    asked = [client.ask(Write(f"{number}/{key}", key), 5) for number, key in enumerate(keys)]
    clock.advance(0)
    pump.flush()
    waiting = list(desk.waiting.items())
    random.shuffle(waiting)
    for key, answer in waiting:
        answer.callback(ok(key))
    pump.flush()
    assert [answer.result for answer in asked] == [Ok((f"{number}/{key}",)) for number, key in enumerate(keys)]
    client.connectionLost()
    server.connectionLost()
    assert [call for call in clock.getDelayedCalls() if call.active()] == []


# --- Link, over TCP -----------------------------------------------------------------------------


@pytest.fixture
def listener() -> Iterator[Listener]:
    listener = Listener()
    yield listener
    pytest_twisted.blockon(listener.close())


class Changes(LinkListener):
    """Notes the changes of a link."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def on_up(self, link: ReconnectingClient) -> None:
        self.seen.append("up")

    def on_down(self, link: ReconnectingClient, broken: bool) -> None:
        self.seen.append("broken" if broken else "down")

    def on_refused(self, link: ReconnectingClient, tried: float) -> None:
        self.seen.append("refused")


@pytest.fixture
def changes() -> Changes:
    return Changes()


@pytest.fixture
def link(listener: Listener, changes: Changes) -> Iterator[ReconnectingClient]:
    link = ReconnectingClient(listener.reactor, "127.0.0.1", listener.number, changes)
    yield link
    pytest_twisted.blockon(link.stop())


@pytest_twisted.ensureDeferred
async def test_a_link_connects_on_use_and_again(listener: Listener, link: ReconnectingClient, changes: Changes) -> None:
    """The first request connects; after the connection broke, a new one is made; its listener hears of each change."""
    assert await link.ask(Ping(), 5) == Ok()
    for connection in list(listener.factory.connections):
        cut(connection)
    await run_until(listener.reactor, lambda: changes.seen == ["up", "broken", "up"])
    assert await link.ask(Ping(), 5) == Ok()


@pytest.mark.parametrize(("failures", "seconds"), [(1, 0.001), (2, 0.05), (3, 0.2), (5, 1.0), (50, 1.0)])
def test_when_a_link_tries_again(link: ReconnectingClient, failures: int, seconds: float) -> None:
    """At once after the connection broke, which is how a death is noticed; then more and more slowly."""
    assert link._retry(failures) == seconds


@pytest_twisted.ensureDeferred
async def test_a_link_to_nobody(listener: Listener, link: ReconnectingClient, changes: Changes) -> None:
    """While nobody listens at the port, a request fails at once with Unreachable; later it is answered."""
    await listener.close()
    with pytest.raises(Unreachable, match=f"127.0.0.1:{listener.number}"):
        await link.ask(Ping(), 5)
    assert changes.seen[:2] == ["refused", "down"]
    listener.open()
    await run_until(listener.reactor, lambda: link.client is not None)
    assert await link.ask(Ping(), 5) == Ok()


@pytest_twisted.ensureDeferred
async def test_a_question_that_is_cancelled_while_connecting(listener: Listener, link: ReconnectingClient) -> None:
    """Who cancels a question hears of that, not of a node that can't be reached: a loop that asks ends."""
    asked = link.ask(Ping(), 5)
    asked.cancel()
    with pytest.raises(CancelledError):
        await asked


@pytest_twisted.ensureDeferred
async def test_a_question_over_a_link_has_one_deadline(listener: Listener, link: ReconnectingClient) -> None:
    """A node that takes the request and does not answer: the question ends after its time."""
    with pytest.raises(DidaError) as caught:
        await link.ask(Write("k", "v"), 0.05)
    assert caught.value.code == errors.TIMED_OUT
    listener.desk.waiting["k"].callback(ok())


@pytest_twisted.ensureDeferred
async def test_a_stopped_link_stays_stopped(listener: Listener, link: ReconnectingClient) -> None:
    """After stop what is in flight ends, nothing connects any more, and every question is Unreachable."""
    asked = link.ask(Write("k", "v"), 5)
    await run_until(listener.reactor, lambda: "k" in listener.desk.waiting)
    stopped = link.stop()
    with pytest.raises(Unavailable):
        await asked
    await stopped
    with pytest.raises(Unreachable):
        await link.ask(Ping(), 5)
    listener.desk.waiting["k"].callback(ok())
    await run_until(listener.reactor, lambda: not listener.factory.connections)


@pytest_twisted.ensureDeferred
async def test_a_link_that_is_stopped_while_it_connects() -> None:
    """What was asked of a link that is stopped before it is connected ends as unreachable, not as cancelled."""
    address = refused()
    link = ReconnectingClient(the_reactor(), address.host, address.port)
    answer = link.ask(Ping(), 5.0)
    link.stop()
    with pytest.raises(Unreachable):
        await answer


@pytest_twisted.ensureDeferred
async def test_who_is_told_that_nobody_is_there_may_ask_again_at_once() -> None:
    """What a failed question sets off may be another question to the same node, or the end of the link."""
    address = refused()
    link = ReconnectingClient(the_reactor(), address.host, address.port)
    again: list[Deferred[Any]] = []
    asked = link.ask(Ping(), 5.0).addErrback(lambda failure: again.append(link.ask(Ping(), 5.0)))
    await asked
    told = again[0].addErrback(lambda failure: link.stop().addCallback(lambda stopped: failure))
    with pytest.raises(Unreachable):
        await told
