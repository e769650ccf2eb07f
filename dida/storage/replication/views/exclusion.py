"""What a node remembers of the view that a broken link keeps it out of.

Invariant: **a node that a link has kept out begins no view, unless a member of the view that kept it out is present.**
Its own state may be days old. A view that began from that would have a higher era, and its first update would discard
all that the others have committed since.

A node that has recovered a view under `majority` needs no such rule, since it waits for a quorum of that view.
"""

from __future__ import annotations

from collections.abc import Iterable

from attrs import define

from dida.protocols.replication.views import Heard, Join, Member, View
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import Noted
from dida.storage.replication.state.recovery import Recovered

UNKNOWN_VIEW = "?"
"""Stands for the predecessor of a view that an excluded node knows only from outside."""


def is_exclusion(noted: View) -> bool:
    """Return True if a node has noted this view because a link kept it out, and not because it shut down."""
    return noted.previous == UNKNOWN_VIEW


@define
class Exclusion:
    """One replica's exclusion. It lasts until the replica gets a snapshot or enters a view."""

    context: ReplicaContext
    view: View | None = None
    """The serving view that this node was last kept out of. Only its rank and its members are known."""

    def on_kept_out(self, reply: Heard, recovered: Recovered | None) -> None:
        """Remember the view that a reply to `join` or a probe names. A node with a disk keeps it across a restart."""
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

        # Earlier releases read this entry as the note of a shutdown, and wait for `--older-deadline`.
        if self.context.disk is not None and recovered is not None and own_view is not None:
            recovered.noted = self.view
            self.context.disk.put(Noted(self.view))

    def restore(self, recovered: Recovered) -> None:
        """Continue an exclusion that the disk has."""
        if recovered.noted is not None and is_exclusion(recovered.noted) and not self.context.config.majority:
            self.view = recovered.noted

    def end(self) -> None:
        self.view = None

    def awaited(self, present: Iterable[Join]) -> tuple[Member, ...]:
        """Return the members of which one must return before this node begins a view, or none if it may begin."""
        if self.view is None:
            return ()
        replicas = {request.member.replica for request in present}
        if any(member.replica in replicas for member in self.view.members):
            return ()
        return tuple(member for member in self.view.members if member.replica != self.context.me.replica)
