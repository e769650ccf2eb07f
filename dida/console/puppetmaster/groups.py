"""Chooses each new storage node's `--storage` list, so that all nodes agree on the replica groups.

With a replication factor, a node computes its group, and the group of every key, from that list. Groups exchange no
messages, so a node with a different list is never corrected: it founds an empty group, and denies that records exist.

The groups are therefore fixed by the first node's list, and a node is started only with a list that yields the same
groups. They may be reset while the storage is empty. They are also reset if no storage node is running and the new node
has no earlier records on disk.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dida.base.addresses import StorageAddress
from dida.base.placement import Groups
from dida.errors import UserError


class OtherGroups(UserError):
    """Raised when no `--storage` list would give a new node the same groups as the other nodes."""


class StorageGroups:
    """The replica groups of one system, and the initial storage nodes from which they were computed."""

    def __init__(self) -> None:
        self._has_begun = False
        self._groups: Groups | None = None
        """The replica groups. None until the first node starts, or if no node of an attached system reported them."""
        self._first: dict[int, StorageAddress] = {}
        """The initial members by replica number, each with its latest address, including those that have exited."""

    def take_up(self, groups: Sequence[Sequence[int]], first: Iterable[StorageAddress]) -> None:
        """Adopt the groups and initial members of a running system. `groups` is empty if they are unknown."""
        self._has_begun = True
        self._groups = Groups.told(groups) if groups else None
        self._first = {member.replica: member for member in first}

    def has_first_member(self, replica: int) -> bool:
        """Return True if the replica is one of the initial members, from which the groups were computed."""
        return replica in self._first

    def are_covered_by(self, replicas: Iterable[int]) -> bool:
        """Return True if every group has one of these replicas."""
        groups = self._groups
        return groups is not None and len({groups.of_replica(replica) for replica in replicas}) == len(groups)

    def members_for(
        self, node: StorageAddress, running: Sequence[StorageAddress], factor: int | None
    ) -> list[StorageAddress]:
        """Return the `--storage` list for a new node. Raises UserError if no list would preserve the groups.

        `running` must include the new node. `factor` is the replication factor that the node will be started with. It
        is 0 if there is none, and None if it is unknown.
        """
        if not self._has_begun:
            self._has_begun = True
            self._groups = Groups((member.replica for member in running), factor)
            self._first = {member.replica: member for member in running}
        groups = self._groups
        if groups is None:
            if factor:
                raise UserError(f"the group of {node.id} is unknown: attach again when a storage node answers")
            return list(running)
        if factor is None:
            factor = groups.factor
        if node.replica in self._first:
            self._first[node.replica] = node
        if len(groups) == 1 and _yields_groups(groups, running, factor):
            return list(running)  # a node would wait for the dead ones until its start deadline
        members = {**self._first, node.replica: node}
        if not _yields_groups(groups, members.values(), factor):
            advice = "add it while the storage is empty and all its groups answer, or start a new system"
            raise OtherGroups(
                f"{node.id} would divide the records differently, because of replication-factor: {advice}"
            )
        for joiner in running:  # it may be the only one left with the records of its group
            if _yields_groups(groups, [*members.values(), joiner], factor):
                members.setdefault(joiner.replica, joiner)
        return [members[replica] for replica in sorted(members)]


def _yields_groups(groups: Groups, members: Iterable[StorageAddress], factor: int | None) -> bool:
    """Return True if a node with the `--storage` list `members` would compute the same replica groups as `groups`.

    The number of groups must be equal, and each initial member must stay in its group.
    """
    computed = Groups((member.replica for member in members), factor)
    if len(computed) != len(groups):
        return False
    return all(
        computed.of_replica(replica) == group for group in range(len(groups)) for replica in groups.replicas(group)
    )
