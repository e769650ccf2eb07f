"""Detects broken links of a scheduler or a worker: nodes that it cannot reach, although other nodes (*witnesses*) can.

The rule is in `dida.base.link_outage`. An address is probed only after a failure, so working links cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import Any
from weakref import WeakSet

from attrs import Factory, define
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from dida.base.addresses import Address, NodeAddress
from dida.base.link_outage import PING_TIMEOUT, ROUND_PAUSE, LinkOutage
from dida.errors import TimedOut, Unavailable, Untrusted
from dida.process.shortage import lack_of_descriptors
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.monitor.recorder import Recorder
from dida.protocols.partitions.reachability import Witness, node_in
from dida.protocols.wire.messages import Ping
from dida.protocols.wire.monitor import NOTE
from dida.protocols.wire.reach import BrokenLink, Reached, TryReach

MAX_SUSPECTS = 64
"""The most addresses that are probed at a time."""

_log = Logger("dida.links")


@define
class _Suspect:
    outage: LinkOutage
    node: Reached | None = None
    """The node that a witness has last reached at this address, if any. It may have stopped since."""
    links: WeakSet[ReconnectingClient] = Factory(WeakSet)
    """The clients whose requests to this address have failed.

    Their open connections are probed too. These may recover even while new connections time out, as with a slow DNS.
    """


class LinkWatch:
    """Probes the addresses that this node (`me`) has failed to reach.

    `others` returns the addresses of the nodes that can be asked to try too.
    """

    def __init__(
        self, reactor: Any, me: NodeAddress, others: Callable[[], Iterable[Address]], recorder: Recorder
    ) -> None:
        self.witness = Witness(reactor, recorder.barrier)
        self.on_answer: Callable[[Address], None] = lambda address: None
        """Called with an address that was being probed, once it has answered."""
        self._reactor = reactor
        self._me = me
        self._others = others
        self._recorder = recorder
        self._suspects: dict[Address, _Suspect] = {}
        self._examinations: dict[Address, Deferred[None]] = {}
        self._is_stopped = False

    def stop(self) -> None:
        """Stop all probing."""
        self._is_stopped = True
        for examination in list(self._examinations.values()):
            examination.cancel()
        self.witness.stop()

    def suspect(self, address: Address) -> None:
        """Record a failure to reach an address, and start probing it.

        Probing stops when the address answers. It also stops if the node there seems to be down, and no request to it
        has failed lately. A new address is ignored while `MAX_SUSPECTS` addresses are being probed.
        """
        now = self._reactor.seconds()
        if address in self._suspects:
            self._suspects[address].outage.failed_at = now
        elif len(self._suspects) < MAX_SUSPECTS and not self._is_stopped:
            self._suspects[address] = _Suspect(LinkOutage(now))
            self._examinations[address] = Deferred.fromCoroutine(self._examine(address))
            self._examinations[address].addBoth(self._forget, address)

    def release(self, address: Address, link: ReconnectingClient) -> None:
        """Let the probing of an address stop as soon as the node there seems to be down.

        Probing continues if other nodes can reach a node there, but `link` cannot.
        """
        if address in self._suspects:
            self._suspects[address].links.add(link)
            self._suspects[address].outage.failed_at = -inf

    def on_failure(self, link: ReconnectingClient) -> None:
        """Probe the address of a link that has failed.

        If the link is known to be broken, close its connection too, since TCP would be slow to notice a repair.
        """
        address = Address(link.host, link.port)
        self.suspect(address)
        if address in self._suspects:
            self._suspects[address].links.add(link)
        if self.is_broken(address) and link.client is not None:
            link.client.close()

    def on_delay(self, address: Address) -> None:
        """Note that work is waiting for an address, or has been refused because of it."""
        if address in self._suspects:
            self._suspects[address].outage.delayed_at = self._reactor.seconds()

    def is_broken(self, address: Address) -> bool:
        """Return True if a living node at that address cannot be reached from here."""
        return address in self._suspects and self._suspects[address].outage.is_broken

    def role_at(self, address: Address) -> str:
        """Return the role of the node that a witness has found at an address, or an empty string."""
        suspect = self._suspects.get(address)
        return suspect.node.role if suspect and suspect.node else ""

    def broken(self) -> list[BrokenLink]:
        """Return the broken links."""
        now = self._reactor.seconds()
        return [
            BrokenLink(suspect.node.id, str(address), suspect.outage.delays_work(now))
            for address, suspect in self._suspects.items()
            if suspect.node and suspect.outage.is_broken
        ]

    async def _examine(self, address: Address) -> None:
        outage = self._suspects[address].outage
        while not outage.is_stale(self._reactor.seconds()):
            await deferLater(self._reactor, ROUND_PAUSE)
            was_broken = outage.is_broken
            if await self._round(address):
                if was_broken:
                    self._say(LogLevel.info, address, "works again")
                self.on_answer(address)
                return
            if outage.is_broken and not was_broken:
                self._say(LogLevel.warn, address, f"is broken: {address} answers other nodes, but not {self._me.id}")

    async def _round(self, address: Address) -> bool:
        """Probe an address once, directly and through witnesses. Return True if this node can reach it."""
        suspect = self._suspects[address]
        candidates = [str(each) for each in self._others() if each not in self._suspects and each != self._me.address]
        began = self._reactor.seconds()
        connections = [link.client for link in suspect.links if link.client is not None]
        for connection in connections:
            connection.send(Ping(), PING_TIMEOUT, lambda came: None)
        ping = self.witness.ask(address, Ping(), PING_TIMEOUT)
        testimonies = {
            url: self.witness.ask(Address.parse(url), TryReach(str(address)), PING_TIMEOUT)
            for url in suspect.outage.choose_witnesses(list(dict.fromkeys(candidates)))
        }
        came = await ping
        if not isinstance(came, Unavailable | TimedOut) or isinstance(came, Untrusted):
            return True
        if lack_of_descriptors():
            return False  # the ping may not have left

        witness = ""
        for url, testimony in testimonies.items():
            if node := node_in(await testimony):
                suspect.node, witness = node, url
        if any(connection.heard_at >= began - ROUND_PAUSE for connection in connections):
            return True
        suspect.outage.on_round(witness)
        return False

    def _say(self, level: Any, address: Address, state: str) -> None:
        node = self._suspects[address].node
        assert node is not None
        ends = sorted([f"{self._me.id} on {self._me.address.host}", f"{node.id} on {address.host}"])
        text = f"the link between {' and '.join(ends)} {state}"
        _log.emit(level, "{text}", text=text)
        self._recorder.note(NOTE, text)

    def _forget(self, result: Failure | None, address: Address) -> None:
        del self._suspects[address], self._examinations[address]
        if result is not None and not result.check(CancelledError):
            _log.failure("examining a link ended in a bug", result)
