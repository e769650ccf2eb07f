"""Rebuilds a restarted replica's state and its last *view* (the agreed member list) by replaying its on-disk log.

The entries are replayed by the same state machine that made them. A restarted node is a new incarnation, which asks to
join. Until it is in a view, it uses the recovered state to vote in changes of its last view. So a group that has
stopped as a whole resumes from its disks, and a member that was away often needs only what it missed.
"""

from __future__ import annotations

from collections.abc import Iterable

from attrs import Factory, define
from msgspec.structs import replace

from dida.base.timestamps import Timestamp
from dida.protocols.replication.records import Range
from dida.protocols.replication.views import NO_BALLOT, Ballot, Member, View
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import (
    Began,
    Collected,
    Committed,
    Complete,
    Copied,
    Dropped,
    Entered,
    Entry,
    FencedRun,
    Forgotten,
    Held,
    Logged,
    Noted,
    Promised,
    Refused,
    Truncated,
)
from dida.storage.replication.records.executed import ReplyCache, not_applied
from dida.storage.replication.records.store import Store
from dida.storage.replication.state.replica_state import ReplicaState
from dida.storage.replication.state.snapshot import Snapshot


@define
class Recovered:
    """The state and membership that a restarted node has recovered from its disk.

    A node that rejoins without a restart builds one from its memory.
    """

    state: ReplicaState
    incarnation: str = ""
    """The node's incarnation name in its last view, or empty if it was in none."""
    view: View | None = None
    """The last view that the node was in, or None if it was in none."""
    base: Timestamp = Factory(dict)
    """The vector timestamp of the updates with which the node's last view began."""
    complete: bool = False
    """True if all members of the node's last view are known to have entered it."""
    promised: Ballot = NO_BALLOT
    noted: View | None = None
    """The view in which the other members continued without this node, if known.

    It may be recorded when this node shuts down gracefully. Under `--membership available`, it is also recorded when a
    broken link prevents the node from joining.
    """
    copy: ReplicaState | None = None
    """A snapshot that this node received from another member, but has not used to enter a view yet.

    The other members may have begun a view that relies on this snapshot, without this node's knowledge.
    """
    copied: str = ""
    """The name of the view in which the snapshot in `copy` was taken."""


class Recovery:
    """Replays log entries one by one into a `Recovered`.

    All are replayed at the time `now`, so sessions do not age while the node is down.
    """

    def __init__(self, config: Config, me: Member, now: float) -> None:
        self._config = config
        self._me = me
        self._now = now
        self._context = ReplicaContext(config, me)
        self.recovered = Recovered(ReplicaState(self._context, Store(0), ReplyCache(config.session_ttl)))
        self.life = ""
        """The incarnation that wrote the latest entries, if that is known."""
        self._coming: Snapshot | None = None
        """A snapshot from another member whose last part has not been replayed yet."""
        self._copy: ReplicaState | None = None
        """The state from a complete snapshot. It replaces the recovered state if a view is entered with it."""
        self._whole = False
        """True if the last snapshot had all records, and not only the changed ones."""
        self.replaced = False
        """True if the recovered records were replaced as a whole."""

    @property
    def copying(self) -> bool:
        """True while the replayed log has a snapshot that the node has not used to enter a view yet.

        The snapshot may be partial or complete.
        """
        return self._coming is not None or self._copy is not None or self.recovered.copy is not None

    @property
    def has_unfinished_copy(self) -> bool:
        """True if the node's latest incarnation has logged only some parts of a snapshot."""
        return self._coming is not None

    def go_on(self) -> None:
        """Make the recovered view, if there is one, the current view for the entries that follow."""
        view = self.recovered.view
        if view is not None:
            self._context.me = view.member(self.recovered.incarnation) or self._me
            self._context.enter(view, self.recovered.base)

    def take(self, entry: Entry) -> None:
        """Replay the next entry."""
        recovered, now = self.recovered, self._now
        state = self._copy or recovered.state
        match entry:
            case Logged():
                state.accept([Range(r.stream, r.seq - 1, (r,)) for r in entry.records], now)
            case Committed():
                records = [replace(state.prepared.by_key[key].record, seq=seq) for key, seq in entry.places]
                state.accept([Range(r.stream, r.seq - 1, (r,)) for r in records], now)
            case Truncated():
                state.truncate_again(entry.upto)
            case Held():
                state.prepare(entry.prepared)
            case Dropped():
                state.drop_prepared(*entry.keys)
            case Refused():
                state.refuse(entry.id, entry.lowest, not_applied(entry.words, entry.after), now)
            case FencedRun():
                state.fence(entry.run, entry.epoch, now)
            case Forgotten():
                for name in entry.sessions:
                    state.executed.forget(name, entry.ended)
            case Collected():
                state.collect(entry.keys)
            case Began():
                self.end()
                self.life = entry.incarnation
                recovered.state.store.keep(entry.versions)
            case Promised():
                recovered.promised = max(recovered.promised, Ballot(entry.number, entry.leader))
            case Complete():
                recovered.complete = recovered.view is not None and recovered.view.name == entry.view
            case Noted():
                recovered.noted = entry.view
            case Copied():
                if self._coming is None or entry.first:
                    self._coming = Snapshot.for_state(recovered.state)
                self._coming.take(entry.part, entry.held, now)
                if entry.view:
                    self._whole = self._coming.changed is None
                    self._copy = self._coming.install_beside(recovered.state, now)
                    self._coming = None
                    recovered.copied = entry.view
            case Entered():
                self._enter(entry)
        state.committed.clear()

    def end(self) -> Recovered:
        """Finish replaying the entries of one incarnation of the node, and return the state so far.

        The entries of a later incarnation may still follow.
        """
        if self._copy is not None:
            self.recovered.copy = self._copy
        self._coming = self._copy = None
        return self.recovered

    def _enter(self, entry: Entered) -> None:
        recovered, view = self.recovered, entry.view
        copy = self._copy or recovered.copy
        if copy is not None and entry.copied == recovered.copied:  # else it began with what it had itself
            recovered.state = copy
            self.replaced = self.replaced or self._whole
        if entry.incarnation == self.life:
            self._coming = None  # else the life before has entered a view, and the parts go on to come
        self._copy = recovered.copy = None
        recovered.incarnation, recovered.view, recovered.base, recovered.noted = (
            entry.incarnation,
            view,
            entry.base,
            None,
        )
        recovered.complete = len(view.members) == 1
        recovered.promised = max(recovered.promised, view.ballot)
        self.go_on()
        live = [member.incarnation for member in view.members]
        recovered.state.transactions |= view.transactions
        recovered.state.install_view(entry.base, entry.found, live, (), self._now, keep=entry.keep)
        recovered.state.committed.clear()


def replay(entries: Iterable[Entry], config: Config, me: Member, now: float) -> Recovered:
    """Replay log entries, and return the state that they rebuild."""
    recovery = Recovery(config, me, now)
    for entry in entries:
        recovery.take(entry)
    return recovery.end()
