"""A change of the view, as its leader sees it. The leader is the lowest member that is not suspected.

1. FLUSH stops the old view at all nodes that go on or leave in order. Each reports what it has logged and prepared.
2. The union of what they have logged becomes the *base* of the new view. The streams of dead incarnations end there.
3. LEVEL gives each member what it lacks of the base, and the leader fetches what it lacks itself.

This also decides the transactions whose coordinator has died between the phases. A commit that any survivor has logged
is in the base. Beyond that, **a record is committed if every survivor has prepared it, and dropped otherwise.** That is
safe because a coordinator commits only after all members have prepared the record, and refuses only after all have
dropped it. So no client can have been told anything else.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from attrs import Factory, define
from msgspec.structs import replace

from dida.base.timestamps import Timestamp, covers, merge_into
from dida.protocols.replication.gossip import Fetch
from dida.protocols.replication.peers import Has
from dida.protocols.replication.records import PreparedId, Range
from dida.protocols.replication.views import Flush, Level, Member
from dida.protocols.wire.messages import Epoch
from dida.storage.replication.base.batches import batches
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.detection import FOREVER
from dida.storage.replication.records.log import bytes_of
from dida.storage.replication.state.replica_state import ReplicaState


@define(eq=False)
class ViewChange:
    """One ballot: a change of the view that this node leads."""

    context: ReplicaContext
    state: ReplicaState
    number: int
    members: tuple[Member, ...]
    """Of the new view; this node is one of them."""
    leaving: tuple[Member, ...]
    """Members of the old view that leave in order: what they have is in the new one."""
    begun: float
    returning: Collection[str] = ()
    """Members of the new view that were in the old one as other incarnations, and have its state from their disks."""
    promises: Mapping[str, Mapping[str, Epoch]] = Factory(dict)
    """Of nodes that join, by incarnation: the epochs to which runs were fenced since their snapshots."""
    era: int = 0
    """Of the new view."""
    have: dict[str, Timestamp] = Factory(dict)
    """Incarnation to what it has, once it has stopped the old view."""
    prepared: dict[str, set[PreparedId]] = Factory(dict)
    """Incarnation to what it has prepared."""
    base: Timestamp | None = None
    """What all members of the new view will have logged; None until all have answered the FLUSH."""
    found: tuple[PreparedId, ...] = ()
    """What they will commit as prepared, beyond that."""
    asked: dict[str, float] = Factory(dict)
    """Incarnation to when it was sent a message of the present phase last."""
    answered: set[str] = Factory(set)
    """Of those that may be in a view without this node, which leaves: who has promised to enter none, or cannot."""
    supports_transactions: bool = True
    """False if a member has answered the FLUSH with a release that has none."""
    outdated: set[str] = Factory(set)
    """The members that have answered the FLUSH without saying that they keep the list of servers."""
    lost: bool = False
    """True if it can never be completed: one of its members has gone to another view."""

    def __attrs_post_init__(self) -> None:
        self._look_here()

    def _look_here(self) -> None:
        me = self.context.incarnation
        self.have[me] = self.state.log.have
        self.prepared[me] = set(self.state.prepared.ids())

    @property
    def others(self) -> list[Member]:
        """The members of the new view without this node."""
        return [m for m in self.members if m.component != self.context.incarnation]

    def advance(self, now: float, heirs: Sequence[Member] = ()) -> bool:
        """Send what is needed next to those that have not answered; return True when all members have the base.

        `heirs` may be in a view without this node, which leaves: they must promise to follow this change.
        """
        if self.lost:
            return False
        again = self.context.config.call_timeout / 4
        others = self.others
        if self.base is None:
            self._flush(others, again, now)
            heirs = [m for m in heirs if m.component not in self.answered]
            self._ask(heirs, again, now)
            if heirs or len(self.have) < len(self.members) + len(self.leaving):
                return False
            self.base = {}
            for have in self.have.values():
                merge_into(self.base, have)
            # a node that joins has nothing prepared: it was asked for nothing
            old = [prepared for peer, prepared in self.prepared.items() if self._is_member(peer)]
            self.found = tuple(sorted(set.intersection(*old))) if old else ()
            self.asked.clear()
        return self._level(others, again, now)

    def on_flushed(self, peer: str, has: Has) -> None:
        """Note what a member of the old or the new view has reported in its reply to the FLUSH."""
        self.have[peer] = has.have
        self.prepared[peer] = set(has.prepared)
        self.supports_transactions &= has.transactions
        if self.context.servers is not None and not has.follows_list:
            self.outdated.add(peer)

    def on_heir_answered(self, peer: str) -> None:
        """Note that a node will enter no view without this one."""
        self.answered.add(peer)

    def on_levelled(self, peer: str, has: Has) -> None:
        """Note what a member has after a LEVEL, so that it gets the next part at once."""
        self.have[peer] = has.have
        self.prepared[peer] = set(has.prepared)
        self.asked.pop(peer, None)

    def on_fetched(self, peer: str, ranges: tuple[Range, ...], now: float) -> None:
        """Log updates that the leader itself has lacked."""
        self.state.accept(ranges, now)
        if not covers(self.base or {}, self.state.log.have):
            self.give_up()  # a higher ballot has levelled that member meanwhile, beyond this change's base
        self.asked.pop(peer, None)

    def give_up(self) -> None:
        """Note that the change can never be completed."""
        self.lost = True

    def _is_member(self, peer: str) -> bool:
        """Return True if it is in the view that is changed, or was."""
        return self.context.member(peer) is not None or peer in self.returning

    def _flush(self, others: list[Member], again: float, now: float) -> None:
        for member in (*others, *self.leaving):
            peer = member.component
            if peer not in self.have and now - self.asked.get(peer, -FOREVER) >= again:
                self.asked[peer] = now
                stamp = self.context.stamp()
                message = Flush(**stamp, number=self.number, members=self.members, leaving=self.leaving)
                if peer in self.promises:
                    message = replace(message, promises=dict(self.promises[peer]))
                self.context.send(member, message)

    def _ask(self, heirs: Sequence[Member], again: float, now: float) -> None:
        for member in heirs:
            if now - self.asked.get(member.component, -FOREVER) >= again:
                self.asked[member.component] = now
                stamp, leaving = self.context.stamp(), (*self.leaving, member)
                self.context.send(member, Flush(**stamp, number=self.number, members=self.members, leaving=leaving))

    def _level(self, others: list[Member], again: float, now: float) -> bool:
        assert self.base is not None
        log = self.state.log
        complete = covers(log.have, self.base)
        self._look_here()
        for member in (*others, *self.leaving):
            peer = member.component
            if now - self.asked.get(peer, -FOREVER) < again:
                continue
            if not complete and not covers(log.have, self.have[peer]):
                self.asked[peer] = now
                self.context.send(member, Fetch(**self.context.stamp(), have=log.have))
            elif complete and member in self._levelled and not self._has_all(peer):
                self.asked[peer] = now
                ranges = log.since(self.have[peer], self.base)
                names = self._lacks(peer)
                lacks = (each for each in self.state.prepared.by_key.values() if each.name in names)
                prepared = tuple(next(batches(lacks, lambda each: 100 + bytes_of(each.record)), ()))
                stamp = self.context.stamp()
                self.context.send(member, Level(**stamp, number=self.number, ranges=ranges, prepared=prepared))
        return complete and all(self._has_all(m.component) for m in self._levelled)

    @property
    def _levelled(self) -> tuple[Member, ...]:
        """Those that get all that the new view begins with; of the leaving ones those that keep it on disk."""
        return (*self.members, *(m for m in self.leaving if m.folder))

    def _lacks(self, peer: str) -> set[PreparedId]:
        return set(self.found) - self.prepared[peer]

    def _has_all(self, peer: str) -> bool:
        assert self.base is not None
        return covers(self.have[peer], self.base) and not self._lacks(peer)
