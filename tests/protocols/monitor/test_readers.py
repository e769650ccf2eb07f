"""How monitoring begins and ends, and what happens to a reader that is slow."""

import json
import select
import socket
import struct
from unittest.mock import Mock

import pytest
from twisted.internet.defer import Deferred

from dida.errors import FORBIDDEN, Unavailable
from dida.protocols.monitor.audience import CHECK_INTERVAL, MAX_READERS
from dida.protocols.monitor.readers import MAX_UNREAD, STALLED_READER_TIMEOUT
from dida.protocols.wire.messages import Error, Read
from tests.support.monitored import Group

READ = ["client -> s1  read a", "s1 -> client  error no-such-record: a"]


@pytest.fixture
def group(monkeypatch):
    return Group(monkeypatch, 1)


def read(group, times=1):
    group.connect("s1").ask("\r\n".join(["read a"] * times))


def events_of(line):
    return json.loads(line.partition(" ok ")[2])


def test_the_next_line_ends_it_and_is_served(group):
    monitor = group.monitor("s1")
    assert monitor.ask("ping") == ["ok"]
    read(group)
    assert monitor.take() == []
    assert not group.nodes["s1"].recorder.is_on


def test_an_empty_line_ends_it_without_an_error(group):
    monitor = group.monitor("s1")
    assert monitor.ask("") == []
    assert not group.nodes["s1"].recorder.is_on


def test_closing_ends_it(group):
    group.monitor("s1").transport.loseConnection()
    group.network.run()
    recorder = group.nodes["s1"].recorder
    assert not (recorder.is_on or recorder.shows_records)


def test_an_unknown_topic_is_refused_with_the_list(group):
    assert "unknown topic 'gosip': expected records, gossip, commit" in group.ask("s1", "monitor gosip")


def test_a_half_closed_reader_stays_until_its_place_is_needed(group):
    first = group.monitor("s1")
    first.server.readConnectionLost()
    group.network.run(2 * STALLED_READER_TIMEOUT)
    read(group)
    assert first.take() == READ

    others = [group.monitor("s1") for _ in range(MAX_READERS)]
    assert not first.is_open
    assert "monitors already: close one" in group.ask("s1", "monitor")
    assert all(each.is_open for each in others)


def test_a_reader_that_falls_behind_is_told_how_much_it_has_missed(group):
    slow, quick = group.monitor("s1"), group.monitor("s1")
    slow.server.pauseProducing()
    for _ in range(6):
        read(group, 1000)
    slow.server.resumeProducing()
    group.network.run(1)
    assert slow.take() == [f"skipped {12_000 - MAX_UNREAD}", *READ * (MAX_UNREAD // 2)]
    assert quick.take() == READ * 6000


def test_a_reader_that_reads_nothing_for_a_minute_is_disconnected(group):
    monitor = group.monitor("s1")
    monitor.server.pauseProducing()
    group.network.run(STALLED_READER_TIMEOUT - 5)
    assert monitor.is_open
    group.network.run(10)
    assert not monitor.is_open
    assert not group.nodes["s1"].recorder.is_on


def test_with_a_tag_it_waits_for_events_and_keeps_those_between_two_requests(group):
    poller = group.connect("s1")
    assert poller.ask('#1 monitor records {"deadline":5}') == []
    read(group)
    [first] = poller.take()
    read(group)
    assert poller.take() == []
    [second] = poller.ask('#2 monitor records {"deadline":5}')
    for reply in (first, second):
        assert [(each["kind"], each["text"]) for each in events_of(reply)["events"]] == [
            ("request", "read a"),
            ("reply", "error no-such-record: a"),
        ]


def test_a_poll_ends_empty_at_its_deadline_and_a_poller_that_stops_is_dropped(group):
    poller = group.connect("s1")
    poller.ask('#1 monitor {"deadline":5}')
    group.network.run(6)
    assert [events_of(line) for line in poller.take()] == [{"events": [], "skipped": 0}]
    group.network.run(STALLED_READER_TIMEOUT + 2)
    assert not poller.is_open


def forbid(session):
    session.server.visit = Mock(granted=frozenset(), refusal=lambda request: Error(FORBIDDEN, ("revoked",)))


@pytest.mark.parametrize("tag", ["", "#1 "])
def test_it_is_refused_without_the_permission(group, tag):
    forbid(stranger := group.connect("s1"))
    assert stranger.ask(f"{tag}monitor") == [f"{tag}error forbidden revoked"]
    assert not group.nodes["s1"].recorder.is_on


@pytest.mark.parametrize("tag", ["", "#1 "])
def test_it_ends_when_the_permission_is_lost(group, tag):
    reader = group.connect("s1")
    reader.ask(tag + 'monitor records {"deadline":30}')
    forbid(reader)
    group.network.run(2 * CHECK_INTERVAL)
    read(group)
    assert reader.take() == [f"{tag}error forbidden revoked"]
    assert not group.nodes["s1"].recorder.is_on


def test_a_late_error_reaches_both_the_monitor_and_the_client(group):
    monitor, work, problems = group.monitor("s1"), Deferred(), []
    answer = group.nodes["s1"].recorder.serve(group.connect("s1").server, None, Read("a"), lambda request: work)
    answer.addErrback(lambda failure: problems.append(failure.value))
    work.errback(problem := Unavailable("later"))
    group.network.run(1)
    assert problems == [problem]
    assert monitor.take() == ["client -> s1  read a", "s1 -> client  error unavailable: later"]


@pytest.mark.parametrize("line", ["#1 monitor", "#1 crash-at gossip.send", "crash-at gossip.send"])
def test_a_held_request_whose_client_closes_is_cancelled_without_a_bug(group, line, logged_errors):
    session = group.connect("s1")
    assert session.ask(line) == []
    session.server.readConnectionLost()
    group.network.run()
    [reply] = session.take()
    assert 'error unavailable "cancelled, because your input has ended' in reply
    assert not (logged_errors or session.is_open or group.nodes["s1"].recorder.is_on)


def test_a_half_closed_reader_of_a_quiet_topic_is_dropped_once_the_kernel_gives_up(group):
    monitor = group.monitor("s1", "commit")
    with (
        socket.create_server(("127.0.0.1", 0)) as port,
        socket.create_connection(port.getsockname()) as client,
        port.accept()[0] as accepted,
    ):
        monitor.server.transport.getHandle = lambda: accepted
        client.shutdown(socket.SHUT_WR)
        assert accepted.recv(1) == b""
        monitor.server.readConnectionLost()
        group.network.run(2 * CHECK_INTERVAL)
        assert monitor.is_open

        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()  # sends the reset that a keepalive probe would get
        reset = select.poll()
        reset.register(accepted, select.POLLHUP)
        assert reset.poll(10_000)
        group.network.run(2 * CHECK_INTERVAL)
    assert not (monitor.is_open or group.nodes["s1"].recorder.is_on)
