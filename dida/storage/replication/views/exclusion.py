"""Remembers the view (the group's membership) that a storage node cannot join because of a broken network link.

Invariant: **a node that a link has kept out begins no view, unless a member of the view that kept it out is present.**
Its own state may be days old. A view that began from that would have a higher era, and its first update would discard
all that the others have committed since.

A node with a disk does not use this rule under `majority`. Once it has recovered a view, it waits for a quorum of that
view anyway.
"""

from __future__ import annotations

from collections.abc import Iterable

from attrs import define

from dida.protocols.replication.views import Heard, Join, Member, View
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import Noted
from dida.storage.replication.state.recovery import Recovered

UNKNOWN_VIEW = "?"
"""A placeholder for `View.previous` in a view that this node has only heard about, and could not join."""


def is_exclusion(noted: View) -> bool:
    """Return True if the view `noted` was recorded because a broken link kept the node out of it.

    Otherwise it was recorded because it took over when the node shut down.
    """
    return noted.previous == UNKNOWN_VIEW


@define
class Exclusion:
    """Tracks the view that this replica is kept out of, until the replica gets a snapshot or enters a view."""

    context: ReplicaContext
    view: View | None = None
    """The serving view that this node was last kept out of. Only its rank and its members are known."""

    def on_kept_out(self, reply: Heard, recovered: Recovered | None) -> None:
        """Remember a view that this node cannot join. `reply` is a peer's description of that view.

        The description comes with a probe, or with a reply to `join`. In `majority` mode, a node with a disk ignores
        it. In `available` mode, a node that has recovered a view from its disk also writes the description to disk.
        """
        number, _, leader = reply.view.partition("@")
        if not number.isdecimal() or (self.view is not None and self.view.name == reply.view):
            return
        if self.context.config.majority and self.context.disk is not None:
            return

        own_view = recovered.view if recovered is not None else None
        era = reply.era
        if era is None:
            era = own_view.era if own_view is not None else 0
        self.view = View(int(number), leader, reply.heard, previous=UNKNOWN_VIEW, era=era)

        if self.context.disk is not None and recovered is not None and own_view is not None:
            recovered.noted = self.view
            self.context.disk.put(Noted(self.view))

    def restore(self, recovered: Recovered) -> None:
        """Restore an exclusion that was recorded on disk before a restart."""
        if recovered.noted is not None and is_exclusion(recovered.noted) and not self.context.config.majority:
            self.view = recovered.noted

    def end(self) -> None:
        self.view = None

    def awaited(self, present: Iterable[Join]) -> tuple[Member, ...]:
        """Return the members of the view that this node could not join, while it waits for them.

        The wait is over once any of them is `present`. The result is then empty, as it is if there is no such view.
        """
        if self.view is None:
            return ()
        replicas = {request.member.replica for request in present}
        if any(member.replica in replicas for member in self.view.members):
            return ()
        return tuple(member for member in self.view.members if member.replica != self.context.me.replica)
