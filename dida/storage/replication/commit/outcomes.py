"""The second phase of two-phase commit: the coordinator (the key's *home*) tells the other members the outcome.

A commit is announced by its number in `Prepare.commits`. Every `prepare` to a member lists all commits that the member
has not confirmed, and the member logs those before it takes any new lock. So under load an announcement costs no
message. If no `prepare` is going out anyway, one is sent just for that:

- at the next flush, if the commit has a user's key, since plain writes of that key are waiting at the member;
- a tick later for a commit of the ledger alone, which nobody waits for.

A member that misses them all gets the record by gossip. A transaction that ends without a commit is announced by
`release`, which is repeated until every member has confirmed it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from attrs import Factory, define

from dida.protocols.replication.commit import Ended, Prepare
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.gossip import TimestampTable


class Notice(NamedTuple):
    """One commit that this node has coordinated, and must announce to the other members."""

    seq: int
    """The commit's sequence number among the commits that this node has coordinated."""
    txn: int


class CommitNotices:
    """The commits that this node has coordinated, and that some member has not confirmed yet.

    Invariant: the list has every unconfirmed commit, with consecutive sequence numbers. A member can therefore compute
    these numbers by counting from `Prepare.base`. A membership change gives every member all commits, and so clears the
    list.
    """

    def __init__(self, context: ReplicaContext, table: TimestampTable) -> None:
        self._context = context
        self._table = table
        self._notices: deque[Notice] = deque()
        self._told: dict[str, int] = {}
        """For each member, the sequence number of the last commit that was announced to it.

        The entry is removed if an announcement gets no reply.
        """
        self._in_flight: dict[str, int] = {}
        """For each member, the number of unanswered messages that announce commits."""
        self._last_at_tick = 0
        """The sequence number of the newest commit as of the previous tick."""
        self.pending: Sequence[Notice] = self._notices

    def add(self, seq: int, txn: int) -> None:
        """Note a commit that the other members must hear of."""
        self._notices.append(Notice(seq, txn))

    def confirmed_by(self, peer: str) -> int:
        """Return how many of this node's commits a member is known to have logged."""
        return self._table.known[peer].get(self._context.commits, 0)

    def announce(self, peer: str, base: int) -> tuple[int, ...]:
        """Return the transaction numbers of the commits after sequence number `base`, and mark them as sent to `peer`.

        The caller includes them in the `prepare` message that it is about to send.
        """
        commits = tuple(notice.txn for notice in self._notices if notice.seq > base)
        if commits:
            self._told[peer] = base + len(commits)
            self._in_flight[peer] = self._in_flight.get(peer, 0) + 1
        return commits

    def is_untold(self, peer: str, seq: int) -> bool:
        """Return True if `peer` has yet to be told about a commit with a sequence number up to `seq`.

        A commit counts as told if the peer has confirmed it, or if its announcement is on the way.
        """
        return bool(self._notices) and max(self._told.get(peer, 0), self.confirmed_by(peer)) < seq

    def needs_message(self, peer: str, urgent: int, is_tick: bool) -> bool:
        """Return True if a member must be sent an extra `prepare` message, only to announce commits.

        `urgent` is the sequence number of the last commit that involves users' data. Such a commit is announced
        promptly.
        """
        if is_tick:
            return self.is_untold(peer, max(self._last_at_tick, urgent))
        return self.is_untold(peer, urgent) and not self._in_flight.get(peer)

    def on_answered(self, peer: str, message: Prepare) -> None:
        """Note that a member has replied to a `prepare`."""
        if message.commits:
            self._in_flight[peer] = self._in_flight.get(peer, 1) - 1

    def on_lost(self, peer: str, message: Prepare) -> None:
        """Note that a `prepare` got no reply, so that its commits are announced again."""
        self.on_answered(peer, message)
        if message.commits:
            self._told.pop(peer, None)

    def on_tick(self) -> None:
        """Remember the newest commit, so that the next tick announces all commits up to it."""
        self._last_at_tick = self._notices[-1].seq if self._notices else 0

    def forget_confirmed(self) -> None:
        """Drop the commits that all members have logged."""
        while self._notices and self._table.logged_by_all({self._context.commits: self._notices[0].seq}):
            self._notices.popleft()

    def clear(self) -> None:
        """Drop everything, because the view has ended."""
        self._notices.clear()
        self._told.clear()
        self._in_flight.clear()
        self._last_at_tick = 0


@define
class _Release:
    ended: Ended
    unconfirmed: set[str]
    in_flight: set[str] = Factory(set)


class Releases:
    """Tracks the transactions that ended without a commit, until every member has unlocked their keys.

    A new view drops all locks, and so clears this.
    """

    def __init__(self) -> None:
        self._releases: dict[int, _Release] = {}
        self.pending: Mapping[int, object] = self._releases
        """The releases that some member has not confirmed, by transaction number."""

    def add(self, ended: Ended, peers: set[str]) -> None:
        """Note the end of a transaction, which these members must hear of."""
        self._releases[ended.txn] = _Release(ended, peers)

    def announce(self, peer: str) -> list[Ended]:
        """Return the ended transactions to announce to a member, and mark them as in flight.

        A transaction is skipped if the member has confirmed its end, or if a message about it is already in flight.
        """
        due = []
        for release in self._releases.values():
            if peer in release.unconfirmed and peer not in release.in_flight:
                release.in_flight.add(peer)
                due.append(release.ended)
        return due

    def on_reply(self, peer: str, txn: int, has_arrived: bool) -> bool:
        """Note whether a member has got a release. Return True if it was the last one to confirm it."""
        release = self._releases.get(txn)
        if release is None:
            return False
        release.in_flight.discard(peer)
        if has_arrived:
            release.unconfirmed.discard(peer)
        if release.unconfirmed:
            return False
        del self._releases[txn]
        return True

    def clear(self) -> None:
        """Drop everything, because the view has ended."""
        self._releases.clear()
