"""Decides which sets of storage nodes form a quorum that may change the view, with `majority` membership.

Any two groups that may change one view have a voter in common. That voter follows only the higher of their ballots, so
at most one of the two new views ever serves.

More than half of the members are such a group. In a cluster, so is exactly half of them if, with other voters, it is a
majority of the listed servers. Those others are the **witnesses**. Half of the members share a voter with any larger
part. Two halves without a common member are both majorities of one list, which the view records, so they share a
witness.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import NamedTuple


class Voters(NamedTuple):
    """The nodes that vote on a change of one view: its members, and the servers that break a tie."""

    members: tuple[str, ...]
    """The ids of the members that may vote (`Member.vote`). In the vote on the first view, they are replica numbers."""
    servers: tuple[str, ...] = ()
    """The data folder id of each of the cluster's servers, which vote to break a tie.

    An unknown id is "". If the tuple is empty, a tie cannot be broken.
    """

    def has_quorum(self, votes: Set[str]) -> bool:
        """Return True if these votes are enough to change the view."""
        members = len(votes & set(self.members))
        if 2 * members == len(self.members):
            return 2 * len(votes & set(self.servers)) > len(self.servers)
        return 2 * members > len(self.members)


def is_quorum(votes: Set[str], views: Iterable[Voters]) -> bool:
    """Return True if the votes are enough for each of the views."""
    return all(voters.has_quorum(votes) for voters in views)
