"""Tracks which ballot (attempt to change the view) a storage node follows, as an acceptor does in Paxos."""

from __future__ import annotations

from dida.protocols.replication.views import NO_BALLOT, Ballot
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import Promised


class Promise:
    """A node's promise to follow no ballot lower than `ballot`.

    Invariant: while this node has a vote, `ballot` never falls below a ballot that was passed to `make`. The promise
    survives view changes. On a node with a disk, it also survives restarts.

    The class also tracks which leaders this node has voted for in the current view.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._bound: set[str] = set()
        """With `majority`, the leaders that may count this node's vote for a change of the view in force."""
        self.ballot = NO_BALLOT

    def make(self, ballot: Ballot) -> None:
        """Promise to follow `ballot`, and log the promise if the node has a disk.

        The leader's request for votes (FLUSH), and any reply that agrees to it, are sent only once the log is synced.
        """
        self.ballot = ballot
        if self._context.disk is not None:
            self._context.disk.put(Promised(*ballot))

    def learn(self, ballot: Ballot) -> None:
        """Raise the promised ballot to one that was seen elsewhere.

        No other node relies on this, so it is not written to disk.
        """
        self.ballot = max(self.ballot, ballot)

    def forget(self) -> None:
        """Drop the promise. This is safe only when a diskless node rejoins, because it then loses its vote."""
        self.ballot = NO_BALLOT

    def bind(self, leader: str) -> None:
        """Note that this node has voted for `leader`'s change of the current view."""
        self._bound.add(leader)

    def unbind(self, leader: str) -> None:
        """Note that a leader has given up its change."""
        self._bound.discard(leader)

    def is_bound(self, besides: str = "") -> bool:
        """Return True if some leader other than `besides` may still need this node's vote and state."""
        return bool(self._bound - {besides})

    def on_view_left(self) -> None:
        """Forget which leaders this node has voted for. The votes applied only to the view that it has just left."""
        self._bound.clear()
