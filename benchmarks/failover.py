"""The pause until a cluster of three accepts tasks again after it has lost its leader, beside that of etcd."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from typing import Any, NamedTuple

from benchmarks import peers
from benchmarks.bench import Bench
from benchmarks.cluster import longest_pause, three_servers
from benchmarks.report import Beside, Figure, Row, Target
from dida.base.addresses import Address
from dida.scheduler.ledger.leading.succession import TAKEOVER
from tools.harness.nodes import until

INTERVAL = 0.02
"""The seconds between two tasks. A cluster that has run few of them is young, and loads its ledger at once."""
ETCD_TIMEOUT = 0.1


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

    def has_written() -> bool:
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", follower, timeout=ETCD_TIMEOUT)) as connection:
            connection.request("POST", "/v3/kv/put", '{"key": "aw==", "value": "dg=="}')
            return connection.getresponse().status == 200
        return False

    def write() -> None:
        time.sleep(INTERVAL)
        until("etcd has taken a write", has_written)

    try:
        return longest_pause(write, partial(_signal, [members[leader]], event.signal))
    finally:
        _signal(members.values(), signal.SIGKILL)


def _signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
