"""Tracks whether the owners of a PCS's nodes are alive. An owner is a puppetmaster whose nodes must stop when it exits.

An owner keeps an `own` request open for as long as it lives. If it has none open for a while, it counts as gone, and
its nodes are stopped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from dida.errors import Unavailable
from dida.machine.pcs.messages import Elsewhere

MAX_OWNERS = 100
"""The maximum number of open keep-alive (`own`) requests.

It also limits how many owners may report their nodes at other PCSs.
"""


class Owners:
    """Tracks which owners of nodes are alive, by their open `own` (keep-alive) requests.

    `on_gone` is called when an owner has had no open request for `orphaned` seconds.
    """

    def __init__(self, reactor: Any, on_gone: Callable[[str], None], orphaned: float) -> None:
        self._reactor = reactor
        self._on_gone = on_gone
        self._orphaned = orphaned
        self._held: Counter[str] = Counter()
        """The number of open `own` requests of each owner."""
        self._orphans: dict[str, IDelayedCall] = {}
        """For each owner without an open `own` request, the timer that will declare it gone."""
        self._elsewhere: dict[str, list[Elsewhere]] = {}
        self._ended = False

    @property
    def elsewhere(self) -> list[Elsewhere]:
        """The nodes that the owners have started at other PCSs."""
        return [node for nodes in self._elsewhere.values() for node in nodes]

    def own(self, owner: str, deadline: float) -> Deferred[None]:
        """Handle a keep-alive request: count the owner as alive until the returned Deferred fires.

        The Deferred fires after `deadline` seconds, or when it is cancelled. Raises Unavailable if MAX_OWNERS requests
        are already open.
        """
        if self._held.total() >= MAX_OWNERS:
            raise Unavailable(f"too many owners (limit {MAX_OWNERS})")
        self._held[owner] += 1
        orphan = self._orphans.pop(owner, None)
        if orphan is not None:
            orphan.cancel()
        holder: Deferred[None] = Deferred(lambda dropped: dropped.callback(None))
        timer = self._reactor.callLater(deadline, holder.callback, None)

        def released(result: Any) -> Any:
            if timer.active():
                timer.cancel()
            self._held[owner] -= 1
            self.watch(owner)
            return result

        return holder.addBoth(released)

    def know(self, owner: str, nodes: list[Elsewhere]) -> None:
        """Remember what an owner has started at other PCSs."""
        if owner not in self._elsewhere and len(self._elsewhere) >= MAX_OWNERS:
            raise Unavailable(f"too many owners (limit {MAX_OWNERS})")
        self._elsewhere[owner] = nodes
        self.watch(owner)

    def watch(self, owner: str) -> None:
        """Start the timer that declares an owner gone, unless it is running or the owner has an open `own` request."""
        if owner and not self._held[owner]:
            del self._held[owner]
            if owner not in self._orphans and not self._ended:
                self._orphans[owner] = self._reactor.callLater(self._orphaned, self._gone, owner)

    def _gone(self, owner: str) -> None:
        del self._orphans[owner]
        self._elsewhere.pop(owner, None)
        self._on_gone(owner)

    def end(self) -> None:
        """Stop declaring owners gone. Open `own` requests stay open."""
        self._ended = True
        for orphan in self._orphans.values():
            orphan.cancel()
        self._orphans.clear()
