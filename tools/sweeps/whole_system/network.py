"""Virtual time, the reactor of each process, and TCP between them."""

from __future__ import annotations

import heapq
import re
from collections import deque
from collections.abc import Callable, Iterable
from hashlib import blake2b
from itertools import count
from random import Random
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.base import DelayedCall
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionLost, ConnectionRefusedError, TimeoutError
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import connectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

Link = tuple[str, str]
"""The ids of a sender and a receiver."""

CONNECT_SECONDS = 3.0
END, RESET = "end", "reset"
"""What travels on a connection besides bytes."""
_UNSEEDED = re.compile(rb'"pid":\d+|\r\nDate: [^\r]+')
"""What differs between two runs of a seed, and influences nothing."""
SLOW_PACKET_BYTES = 200


class Network:
    """The clock, the events to come, and the hosts with their broken links."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.now = 0.0
        self.hosts: dict[str, Host] = {}
        self.dropped: set[Link] = set()
        """The links on which no packet passes. TCP delivers what they hold after the repair."""
        self.bytes_per_second: dict[str, float] = {}
        """The speed at which each host with a slow link receives."""
        self.on_write: Callable[[Pipe, bytes], None] = lambda pipe, data: None
        self._digest = blake2b(digest_size=6)
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = count()

    @property
    def fingerprint(self) -> str:
        """A hash of all bytes that have arrived, in their order."""
        return self._digest.hexdigest()

    def on_received(self, data: bytes) -> None:
        self._digest.update(_UNSEEDED.sub(b"", data))

    def at(self, delay: float, function: Callable[..., object], *arguments: Any) -> None:
        heapq.heappush(self._events, (self.now + max(0.0, delay), next(self._numbers), function, arguments))

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> None:
        """Let that time pass, or less if `until` becomes true."""
        ends = self.now + seconds
        while self._events and self._events[0][0] <= ends:
            if until():
                return
            self.now, _, function, arguments = heapq.heappop(self._events)
            function(*arguments)
        self.now = ends

    def sleep(self, seconds: float) -> Deferred[None]:
        later: Deferred[None] = Deferred()
        self.at(seconds, lambda: later.called or later.callback(None))
        return later

    def add_host(self, id: str) -> Host:
        """Begin a new process with that id."""
        self.hosts[id] = Host(self, id)
        return self.hosts[id]

    def kill(self, id: str) -> None:
        """End a process. Its kernel resets its connections."""
        host = self.hosts[id]
        host.is_alive = False
        for pipe in host.pipes:
            pipe.send(RESET)

    def drop(self, one: str, others: Iterable[str]) -> set[Link]:
        """Drop all packets between one host and others, and return those links."""
        links = {link for other in others if other != one for link in ((one, other), (other, one))}
        self.dropped |= links
        return links

    def heal(self, links: set[Link]) -> None:
        self.dropped -= links
        for pipe in [pipe for host in self.hosts.values() for pipe in host.pipes if pipe.link in links]:
            for _ in pipe.in_flight:
                self.at(0.0, pipe.deliver)


class Host:
    """One life of one process, and its reactor. A frozen one does everything late, and a dead one never."""

    def __init__(self, network: Network, id: str) -> None:
        self.network = network
        self.id = id
        self.is_alive = True
        self.is_frozen = False
        self.pipes: dict[Pipe, None] = {}
        self.factory: Any = None
        """What listens at its port."""
        self._backlog: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()

    def seconds(self) -> float:
        return self.network.now

    def callLater(self, delay: float, function: Callable[..., object], *args: Any, **kwargs: Any) -> DelayedCall:
        call = DelayedCall(self.seconds() + delay, function, args, kwargs, lambda _: None, self._set, self.seconds)
        self._set(call)
        return call

    def _set(self, call: DelayedCall) -> None:
        self.network.at(call.time - self.network.now, self.do, self._fire, call)

    def _fire(self, call: DelayedCall) -> None:
        if call.active() and call.delayed_time:
            call.activate_delay()
            self._set(call)
        elif call.active() and call.time <= self.network.now + 1e-9:
            call.called = 1
            call.func(*call.args, **call.kw)

    def callFromThread(self, function: Callable[..., object], *args: Any) -> None:
        self.callLater(0, function, *args)

    def addSystemEventTrigger(self, *args: Any) -> None:
        """Do nothing, since this reactor never shuts down."""

    def do(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function in this process, as soon as that runs."""
        if self.is_alive and self.is_frozen:
            self._backlog.append((function, arguments))
        elif self.is_alive:
            function(*arguments)

    def thaw(self) -> None:
        self.is_frozen = False
        while self._backlog and self.is_alive and not self.is_frozen:
            function, arguments = self._backlog.popleft()
            function(*arguments)


class Pipe(StringTransport):
    """One end of a TCP connection. Bytes keep their order, and wait while the link drops packets."""

    other: Pipe
    protocol: Any

    def __init__(self, host: Host, peer: Host) -> None:
        super().__init__(peerAddress=IPv4Address("TCP", "127.0.0.1", 1))
        self.host = host
        self.peer = peer
        self.link = (host.id, peer.id)
        self.in_flight: deque[bytes | str] = deque()
        self._network = host.network
        self._unread: deque[bytes | str] = deque()
        self._last_arrival = 0.0
        self._has_sent_end = False
        host.pipes[self] = None

    def write(self, data: bytes) -> None:
        if self.connected and not self._has_sent_end:
            self._network.on_write(self, data)
            size = SLOW_PACKET_BYTES if self.peer.id in self._network.bytes_per_second else len(data)
            for start in range(0, len(data), size or 1):
                self.send(data[start : start + size])

    def writeSequence(self, chunks: Iterable[bytes]) -> None:
        self.write(b"".join(chunks))

    def send(self, item: bytes | str) -> None:
        network = self._network
        self.in_flight.append(item)
        self._last_arrival = max(self._last_arrival, network.now + network.rng.uniform(0.0002, 0.002))
        if rate := network.bytes_per_second.get(self.peer.id):
            self._last_arrival += len(item) / rate
        network.at(self._last_arrival - network.now, self.deliver)

    def deliver(self) -> None:
        if self.in_flight and self.link not in self._network.dropped:
            self.peer.do(self.other.receive, self.in_flight.popleft())

    def receive(self, *items: bytes | str) -> None:
        self._unread += items
        while self._unread and self.connected and self.producerState != "paused":
            item = self._unread.popleft()
            if isinstance(item, bytes):
                self._network.on_received(item)
                self.protocol.dataReceived(item)
            elif item == END and IHalfCloseableProtocol.providedBy(self.protocol) and not self._has_sent_end:
                self.protocol.readConnectionLost()
            else:
                self._close(connectionDone if item == END else Failure(ConnectionLost()))

    def resumeProducing(self) -> None:
        self.producerState = "producing"
        self.host.callLater(0, self.receive)

    def pauseProducing(self) -> None:
        self.producerState = "paused"

    def loseWriteConnection(self) -> None:
        if not self._has_sent_end:
            self.send(END)
            self._has_sent_end = True

    def loseConnection(self) -> None:
        self.loseWriteConnection()
        self.host.callLater(0, self._close, connectionDone)

    def abortConnection(self) -> None:
        if self.link in self._network.dropped:
            self.in_flight.clear()
        self.send(RESET)
        self._has_sent_end = True
        self.host.callLater(0, self._close, Failure(ConnectionLost()))

    def _close(self, reason: Failure) -> None:
        if self.connected:
            self.connected = False
            if not self.in_flight:  # else the kernel goes on sending them
                self.host.pipes.pop(self, None)
            self.protocol.connectionLost(reason)


class Endpoint:
    """Connects a process to the port of the host with that id."""

    def __init__(self, source: Host, id: str) -> None:
        self._source = source
        self._id = id

    def connect(self, factory: Any) -> Deferred[Any]:
        connected: Deferred[Any] = Deferred()
        self._source.callLater(0.001, self._try, factory, connected, self._source.seconds() + CONNECT_SECONDS)
        return connected

    def _try(self, factory: Any, connected: Deferred[Any], ends: float) -> None:
        source, network = self._source, self._source.network
        target = network.hosts.get(self._id)
        is_dropped = (source.id, self._id) in network.dropped
        if connected.called:
            return
        if is_dropped and network.now < ends:
            source.callLater(1, self._try, factory, connected, ends)
        elif is_dropped:
            connected.errback(TimeoutError())
        elif target is None or not target.is_alive:
            connected.errback(ConnectionRefusedError())
        else:
            connected.callback(_connect(source, factory, target))


def _connect(source: Host, factory: Any, target: Host) -> Any:
    """Make a connection, and return the client's protocol. The kernel accepts it even for a frozen process."""
    near, far = Pipe(source, target), Pipe(target, source)
    near.other, far.other = far, near
    near.protocol = factory.buildProtocol(None)
    far.protocol = target.factory.buildProtocol(far.getPeer())
    target.do(far.protocol.makeConnection, far)
    near.protocol.makeConnection(near)
    return near.protocol
