"""Tracks which ballot (attempt to change the view) a storage node follows, as an acceptor does in Paxos."""

from __future__ import annotations

from dida.protocols.replication.views import NO_BALLOT, Ballot
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import Promised


class Promise:
    """A node's promise to follow no lower ballot.

    Invariant: `ballot` never falls while this node has a vote. So it survives every new view, and with a disk every
    restart. Only the leaders that it is bound to are forgotten with the view.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._bound: set[str] = set()
        """With `majority`, the leaders that may count this node's vote for a change of the view in force."""
        self.ballot = NO_BALLOT

    def make(self, ballot: Ballot) -> None:
        """Promise to follow a ballot. With a disk, the messages that show this wait until it is synced."""
        self.ballot = ballot
        if self._context.disk is not None:
            self._context.disk.put(Promised(*ballot))

    def learn(self, ballot: Ballot) -> None:
        """Raise the promise to a ballot that was seen elsewhere. Nobody relies on this, so it is not persisted."""
        self.ballot = max(self.ballot, ballot)

    def forget(self) -> None:
        """Drop the promise. That is safe only for a node without a disk that starts over, and so loses its vote."""
        self.ballot = NO_BALLOT

    def bind(self, leader: str) -> None:
        """Note that a leader has this node's vote for a change of the view in force."""
        self._bound.add(leader)

    def unbind(self, leader: str) -> None:
        """Note that a leader has given up its change."""
        self._bound.discard(leader)

    def is_bound(self, besides: str = "") -> bool:
        """Return True if some leader other than `besides` may still need this node's vote and state."""
        return bool(self._bound - {besides})

    def on_view_left(self) -> None:
        """Forget which leaders have this node's vote, because it has left the view that they were changing."""
        self._bound.clear()
