"""Handles a node's `cut` requests, which simulate network partitions, and ends each cut that is not renewed.

`dida.protocols.partitions.barrier` blocks the traffic.
"""

from __future__ import annotations

from functools import partial
from typing import Any, cast

from attrs import define
from msgspec.structs import asdict
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from dida.base.addresses import NodeAddress
from dida.errors import BadRequest, UserError
from dida.protocols.line_server import LineServer
from dida.protocols.partitions.barrier import Barrier
from dida.protocols.wire.cuts import CUT_LIFETIME_SECONDS, Cut, Links
from dida.protocols.wire.messages import Ok

_log = Logger("dida.cuts")


@define
class _Lease:
    nodes: list[NodeAddress]
    seconds_left: int = CUT_LIFETIME_SECONDS
    """The seconds until the simulated partition expires, unless it is renewed.

    They are counted in timer ticks, not by the clock. Otherwise a node that was paused would end the partition before
    it has read the waiting renewals.
    """


class Cuts:
    """The simulated partitions of the node `id`. Each belongs to the connection that requested it."""

    def __init__(self, clock: IReactorTime, id: str, barrier: Barrier) -> None:
        self._id = id
        self._barrier = barrier
        self._leases: dict[LineServer, _Lease] = {}
        self._ticking = LoopingCall(self._tick)
        self._ticking.clock = clock

    def serve(self, request: Cut, connection: LineServer) -> Ok:
        """Answer a `cut` request: block this node's connections to the nodes that it lists. Raises BadRequest.

        The list replaces any earlier list from the same connection. It counts as empty if that connection is half
        closed.
        """
        try:
            nodes = [NodeAddress.parse(text) for text in request.node]
        except UserError as problem:
            raise BadRequest(str(problem)) from None
        if any(node.id == self._id for node in nodes):
            raise BadRequest(f"{self._id} cannot be cut from itself: name only other nodes")

        self._leases.pop(connection, None)
        if nodes and not connection.is_half_closed:
            self._leases[connection] = _Lease(nodes)
            connection.on_gone = partial(self._end, connection, "its console has disconnected")
        self._apply("it was healed")

        urls = sorted({str(address) for address in self._barrier.connections.values()})
        return Ok((), asdict(Links(tuple(urls))))

    def problems(self) -> list[str]:
        """Return a warning for the node's status if a simulated partition is active, or else an empty list.

        The warning makes the status `degraded`.
        """
        if not self._barrier.ids:
            return []
        return [f"a console has cut {self._id} from {_listed(self._barrier.ids)}: type heal there, or end it"]

    def stop(self) -> None:
        """Stop the expiry timer when the node shuts down.

        The other nodes stay blocked, so that the bytes buffered for them are never delivered.
        """
        self._leases.clear()
        if self._ticking.running:
            self._ticking.stop()

    def _tick(self) -> None:
        for connection, lease in list(self._leases.items()):
            lease.seconds_left -= 1
            if lease.seconds_left <= 0:
                self._end(connection, f"it was not renewed for {CUT_LIFETIME_SECONDS} s")
                cast(Any, connection.transport).abortConnection()  # a late renewal would hide the gap

    def _end(self, connection: LineServer, reason: str) -> None:
        if self._leases.pop(connection, None) is not None:
            self._apply(reason)

    def _apply(self, reason_for_ends: str) -> None:
        before = self._barrier.ids
        self._barrier.block(node for lease in self._leases.values() for node in lease.nodes)
        if added := self._barrier.ids - before:
            _log.warn("a console has cut this node from {ids}", ids=_listed(added))
        if ended := before - self._barrier.ids:
            _log.info("the cut from {ids} has ended: {reason}", ids=_listed(ended), reason=reason_for_ends)

        if self._leases and not self._ticking.running:
            self._ticking.start(1.0, now=False)
        elif not self._leases and self._ticking.running:
            self._ticking.stop()


def _listed(ids: frozenset[str]) -> str:
    return ", ".join(sorted(ids))
