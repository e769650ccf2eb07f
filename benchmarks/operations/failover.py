"""The pause until a cluster of three accepts tasks again after losing its leader or a link, beside that of etcd."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from typing import Any, NamedTuple

from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.report import Beside, Figure, Row, Target
from benchmarks.operations.cluster import longest_pause, three_servers
from dida.base.addresses import Address
from dida.errors import DidaError
from dida.scheduler.ledger.leading.succession import TAKEOVER
from tools.harness.hosts import Hosts, Unmakeable
from tools.harness.nodes import until

INTERVAL = 0.02
"""The seconds between two tasks. A cluster that has run few of them is young, and loads its ledger at once."""
ETCD_TIMEOUT = 0.1
LINK_TARGET = Target(20, least=False, ratio=False, unit="s")
LINK_OUTAGE = 25.0
"""The seconds for which pauses are measured after a link is dropped. One that has begun is measured to its end."""
CLIENT_HOST = 1
SERVER_HOSTS = (2, 3, 4)


class Event(NamedTuple):
    """`target` is the longest pause, as a share of the takeover timeout."""

    what: str
    signal: signal.Signals
    target: float


EVENTS = (
    Event("planned stop of the leader", signal.SIGTERM, 0.25),
    Event("leader's process killed", signal.SIGKILL, 0.4),
    Event("leader's machine silent", signal.SIGSTOP, 1.2),
)


def failover(bench: Bench) -> Iterator[Row]:
    """Measure each way to lose the leader, and then a dropped link."""
    yield from _lost_leader(bench)
    try:
        hosts = Hosts(4, 0)
    except Unmakeable as problem:
        bench.note(f"the dropped link is left out, since it needs root for network namespaces: {problem}")
        return
    try:
        yield hosts.call(CLIENT_HOST, partial(_dropped_link, bench, hosts))
    finally:
        hosts.end()


def _lost_leader(bench: Bench) -> Iterator[Row]:
    """One cluster goes through all events. Each turn of etcd has a new group."""
    with three_servers() as (laptop, *servers):
        for event in EVENTS:
            ours, theirs = [], []
            for _ in range(bench.turns):
                ours.append(_pause_of_dida(laptop, servers, event))
                with ExitStack() as stack:
                    if members := bench.peer(stack, "etcd", peers.etcd_members()):
                        theirs.append(_pause_of_etcd(members, event))

            beside = [Beside("takeover timeout", Figure(TAKEOVER, "s"), Target(event.target, least=False, ratio=True))]
            if theirs:
                beside.append(Beside("etcd", Figure.median(theirs, "s")))
            yield Row(group="failover", what=event.what, dida=Figure.median(ours, "s"), beside=tuple(beside))


def _pause_of_dida(laptop: Any, servers: list[Any], event: Event) -> float:
    laptop.becomes("healthy")
    (leader,) = (node for node in laptop.nodes().values() if node.get("leading"))
    (server,) = (each for each in servers if each.name == Address.parse(leader["url"]).host)
    pids = server.processes() if event.signal == signal.SIGSTOP else [leader["pid"]]
    change = partial(server, "down") if event.signal == signal.SIGTERM else partial(_signal, pids, event.signal)

    with laptop.connect() as client:
        durable = client.options(durable=True)

        def send() -> None:
            time.sleep(INTERVAL)
            durable.submit("empty", "")

        durable.submit("empty", "").value(60)
        pause = longest_pause(send, change)

    if event.signal == signal.SIGSTOP:
        _signal(pids, signal.SIGCONT)
    if event.signal == signal.SIGTERM:
        server("up --detach")
    return pause


def _pause_of_etcd(members: dict[int, int], event: Event) -> float:
    leader, follower, _ = members
    write = partial(_write_to_etcd, "127.0.0.1", follower)
    try:
        return longest_pause(write, partial(_signal, [members[leader]], event.signal))
    finally:
        _signal(members.values(), signal.SIGKILL)


def _write_to_etcd(host: str, port: int) -> None:
    def has_written() -> bool:
        with suppress(OSError), closing(HTTPConnection(host, port, timeout=ETCD_TIMEOUT)) as connection:
            connection.request("POST", "/v3/kv/put", '{"key": "aw==", "value": "dg=="}')
            return connection.getresponse().status == 200
        return False

    time.sleep(INTERVAL)
    until("etcd has taken a write", has_written)


def _dropped_link(bench: Bench, hosts: Hosts) -> Row:
    """Drop the link between the leader and another server. This must run on the client's host, which reaches all."""
    members = {peers.EtcdMember(hosts.address(n), 2379, 2380, hosts.prefix(n)): n for n in SERVER_HOSTS}
    ours, theirs = [], []
    for turn in range(bench.turns):
        ours.append(_link_pause_of_dida(hosts, turn))
        with ExitStack() as stack:
            if pids := bench.peer(stack, "etcd", peers.etcd_group(list(members))):
                stack.callback(_signal, pids.values(), signal.SIGKILL)
                leader, other, bystander = pids
                write = partial(_write_to_etcd, bystander.host, bystander.client_port)
                theirs.append(_pause_without_link(write, hosts, members[leader], members[other]))

    beside = (Beside("etcd", Figure.median(theirs, "s")),) if theirs else ()
    what = "one link of the leader dropped"
    return Row(group="failover", what=what, dida=Figure.median(ours, "s"), beside=beside, target=LINK_TARGET)


def _link_pause_of_dida(hosts: Hosts, turn: int) -> float:
    with three_servers(hosts=hosts) as (laptop, *_), laptop.connect() as client:
        laptop.becomes("healthy")
        (url,) = (node["url"] for node in laptop.nodes().values() if node.get("leading"))
        (leader,) = (n for n in SERVER_HOSTS if hosts.address(n) == Address.parse(url).host)
        others = [n for n in SERVER_HOSTS if n != leader]
        durable = client.options(durable=True)

        def is_accepted() -> bool:
            with suppress(DidaError):
                durable.submit("empty", "")
                return True
            return False

        def send() -> None:
            time.sleep(INTERVAL)
            until("a task is accepted", is_accepted)

        durable.submit("empty", "").value(60)
        return _pause_without_link(send, hosts, leader, others[turn % 2])


def _pause_without_link(request: Callable[[], None], hosts: Hosts, one: int, other: int) -> float:
    def drop() -> None:
        hosts.drop_link(one, other)
        time.sleep(LINK_OUTAGE)

    pause = longest_pause(request, drop)
    hosts.repair_link(one, other)
    return pause


def _signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
