"""A client's directory of storage nodes: which are alive, which group has which keys, and which node to ask first.

A storage node's reply to `watch`, a view, is authoritative. The meta record of a run is a hint (hearsay). Until a view
has arrived, the newest hint counts. After that, a hint only tells which nodes to ask last, and which to watch when no
other node replies.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from dida.base.addresses import StorageAddress
from dida.base.placement import Groups, Ring

MAX_DEAD_NODES = 1000
"""The most dead nodes that are remembered."""
SUSPICION_SECONDS = 5.0
"""For how many seconds a replica that did not reply in time is asked last."""


class ReplicaDirectory:
    """A client's record of which storage nodes are alive and which are dead.

    Living nodes are indexed by replica number. A node that has failed to reply is "suspected": it still counts as
    alive, but is asked last.
    """

    def __init__(self, members: Iterable[StorageAddress] = ()) -> None:
        self.groups = Groups((), None)
        self.knows_groups = False
        """True once a storage node has reported the groups. Until then, `groups` has a single group."""
        self.label = ""
        """The group's name for error messages, if this directory covers one of several groups."""
        self.views: dict[int, str] = {}
        """The name of each group's newest membership view, by group number."""
        self._coordinated: set[int] = set()
        self._numbers: dict[int, int] = {}
        self._hearsay_number = 0
        self.dead: dict[str, None] = {}
        self._members: dict[int, StorageAddress] = {}
        self._suspected: dict[int, float] = {}
        self.hearsay: tuple[StorageAddress, ...] = ()
        """The latest hint about which nodes are alive. It comes from a run's meta record, or from the console."""
        self._hinted_members: set[StorageAddress] = set()
        """The nodes that are known only from a run's meta record. Empty once a storage node has sent a view."""
        self._ring = Ring(())
        for member in members:
            self._put(member)
        self._rebuild_ring()

    @property
    def living(self) -> tuple[StorageAddress, ...]:
        """The living nodes, in the order of their numbers."""
        return tuple(self._members[number] for number in sorted(self._members))

    def __contains__(self, member: StorageAddress) -> bool:
        return self._members.get(member.replica) == member

    def __len__(self) -> int:
        return len(self._members)

    @property
    def unknown(self) -> bool:
        """True if this directory has no record of any storage node, living or dead."""
        return not (self._members or self.dead or self.hearsay or self.views)

    def add(self, member: StorageAddress) -> None:
        """Add a storage node, or change its address."""
        if member not in self:
            self._put(member)
            self._rebuild_ring()

    def forget(self, hosts: Collection[str]) -> None:
        """Drop the nodes on machines that are no longer servers."""
        self._members = {number: each for number, each in self._members.items() if each.address.host not in hosts}
        self._rebuild_ring()

    @property
    def number(self) -> int:
        """A version number for the whole membership.

        It is the sum of the version (view) numbers of all groups. Until a view has arrived, it is the number of the
        newest hint.
        """
        return max(self._hearsay_number, sum(self._numbers.values()))

    def on_view(
        self,
        view: str,
        number: int,
        members: Sequence[StorageAddress],
        dead: Iterable[str],
        groups: Sequence[Sequence[int]] = (),
        elsewhere: Iterable[StorageAddress] = (),
        coordinator: int | None = None,
    ) -> None:
        """Update the directory from one replica group's membership list (its view).

        `members` are the group's living nodes, and `dead` are the ids of its dead ones. `elsewhere` has the addresses
        of the other groups' nodes, which may or may not be alive.
        """
        self.groups, self.knows_groups = Groups.told(groups), True
        group = self.groups.of_replica(members[0].replica) if members else 0
        here = {member.id for member in members}
        if view and not any(self.views.values()):
            for member in self._hinted_members.difference(members):
                if member in self:
                    del self._members[member.replica]
            self._hinted_members.clear()
            self.dead.clear()
            self._hearsay_number = 0
        self.views[group] = view
        self._numbers[group] = number
        if coordinator is not None:
            self._coordinated.add(group)
        for id in dead:
            if id not in here:
                self._mark_dead(id)
        for member in members:
            self._put(member)
        for member in elsewhere:
            if member.replica not in self._members and member.id not in self.dead:
                self._put(member)
        self._rebuild_ring()

    def on_groups(self, groups: Sequence[Sequence[int]], nodes: Iterable[StorageAddress]) -> None:
        """Record the groups that a storage node has reported. If there are several, add their nodes too.

        No node is marked as dead.
        """
        self.groups, self.knows_groups = Groups.told(groups), True
        if len(self.groups) > 1:
            for member in nodes:
                if member.id not in self.dead and not any(each.id == member.id for each in self._members.values()):
                    self._put(member)
            self._rebuild_ring()

    def on_hearsay(self, number: int, members: Sequence[StorageAddress], now: float) -> None:
        """Update the directory from the list of living storage nodes in a run's metadata.

        The list may be out of date, so it is only a hint. `number` is the membership version from which it was taken,
        or 0 if none was known.
        """
        self.hearsay = tuple(members)
        if any(self.views.values()):
            for member in self.living if number > self.number else ():
                if member not in members:
                    self.suspect(member, now + SUSPICION_SECONDS)
            return
        if number < self.number:
            return
        if number > self.number:
            self._hearsay_number = number
            here = {member.id for member in members}
            for old in self.living:
                if old.id not in here:
                    self._mark_dead(old.id)
            self.dead = {id: None for id in self.dead if id not in here}
        for member in members:
            if member.id not in self.dead and member not in self:
                self._put(member)
                self._hinted_members.add(member)
        self._rebuild_ring()

    def suspect(self, member: StorageAddress, until: float) -> None:
        """Ask this node last until the time `until`, or until it replies."""
        self._suspected[member.replica] = max(until, self._suspected.get(member.replica, 0.0))

    def trust(self, member: StorageAddress) -> None:
        """Stop asking this node last, because it has replied or accepted a connection."""
        self._suspected.pop(member.replica, None)

    def has_coordinator(self, key: str) -> bool:
        """Return True if one member is known to coordinate all keys of this key's group."""
        return bool(self._coordinated) and self.groups.of_key(key) in self._coordinated

    def may_hold(self, member: StorageAddress, key: str) -> bool:
        """Return True unless the node is known to be outside the group that stores the key."""
        return self.groups.of_replica(member.replica) == self.groups.of_key(key)

    def order(self, key: str, now: float, coordinated: bool = False) -> list[StorageAddress]:
        """Return the living nodes in the order in which to ask them about `key`.

        The nodes of the key's group come first, in the order of the hash ring. With `coordinated`, they are ordered by
        number instead, so that the group's coordinator comes first. Nodes that have recently failed to reply always
        come last.
        """
        order = list(self.living) if coordinated else [self._members[int(name)] for name in self._ring.order(key)]
        if len(self.groups) > 1:
            holder = self.groups.of_key(key)
            order.sort(key=lambda member: self.groups.of_replica(member.replica) != holder)
        if self._suspected:
            order.sort(key=lambda member: max(now, self._suspected.get(member.replica, 0.0)))
        return order

    def apart(self) -> list[ReplicaDirectory]:
        """Return a directory for each replica group, with that group's living nodes.

        All of them share this directory's record of the nodes that have failed to reply. If there is only one group,
        its directory is this one.
        """
        if len(self.groups) == 1:
            return [self]
        parts = [
            ReplicaDirectory(member for member in self.living if self.groups.of_replica(member.replica) == group)
            for group in range(len(self.groups))
        ]
        for group, part in enumerate(parts):
            part._suspected = self._suspected
            part.label = f"group {group + 1} of {len(parts)}"
        return parts

    def named(self, names: Iterable[object]) -> Iterator[StorageAddress]:
        """Return the living nodes with these numbers or ids."""
        for name in names:
            for member in self._members.values():
                if name in (member.replica, str(member.replica), member.id):
                    yield member

    def _put(self, member: StorageAddress) -> None:
        self.dead.pop(member.id, None)
        if self._members.get(member.replica) == member:
            return
        for old in list(self._members.values()):
            if old.id == member.id or old.address == member.address:
                del self._members[old.replica]
        self._members[member.replica] = member
        self._suspected.pop(member.replica, None)

    def _mark_dead(self, id: str) -> None:
        self.dead[id] = None
        if len(self.dead) > MAX_DEAD_NODES:
            del self.dead[next(iter(self.dead))]
        for old in list(self._members.values()):
            if old.id == id:
                del self._members[old.replica]
                self._suspected.pop(old.replica, None)

    def _rebuild_ring(self) -> None:
        names = tuple(sorted(map(str, self._members)))
        if names != self._ring.names:
            self._ring = Ring(names)
