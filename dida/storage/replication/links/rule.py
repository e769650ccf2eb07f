"""Decides which members must leave the *view*, the group's member list, because of broken links. Each member *reports*
the addresses that it cannot reach.

Invariant: **the members of a lasting view all answer each other.** Leases and commits need that.

Each node reports the addresses that it does not reach. From these reports, each member finds the largest set without a
broken link, among itself and those that it hears. The members of the best set hear each other's reports, so they agree
on it. The rest are `ReplicaContext.cut_off`: like members with full disks, they do not lead, and the next change leaves
them out. Admission uses the same reports, so they stay out until the link works again.

This is safe whatever is reported, since it only chooses among the views that ballots and quorums permit anyway. A
leaver has either stopped and handed over its updates, or is removed as silent, when its lease has expired.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from attrs import Factory, define

from dida.protocols.replication.quorums import is_quorum
from dida.protocols.replication.views import Member, votes_of
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.links.choice import alternatives, left_out
from dida.storage.replication.links.reach import UNREACHED_TIMEOUTS, Reach

Report = tuple[str, ...] | None
"""The URLs that a node cannot reach.

It is None if the node knows of no unreachable URL at any member.
"""


@define
class LinkRule:
    """Collects the members' reports of broken links, and chooses which members must leave.

    No other code changes `context.cut_off`, which holds that choice.
    """

    context: ReplicaContext
    reach: Reach
    _reports: dict[str, tuple[str, ...]] = Factory(dict)
    """Maps each other member to the URLs that it last reported as unreachable."""
    _apart_until: dict[str, float] = Factory(dict)
    """The members that this node omits from its report for now, because they serve in a different view.

    It maps each member's URL to the time until which it is omitted.
    """
    _choice: frozenset[str] = frozenset()
    """The members that will have to leave the view if this choice stays the same for long enough."""
    _chosen_at: float = 0.0

    # --- reports --------------------------------------------------------------------------------

    def report(self) -> Report:
        """Return the URLs that this node cannot reach, for its report to the other members.

        Members that serve in a different view are omitted (see `on_apart`). Return None if no member is known to have
        an unreachable URL. An empty tuple, unlike None, shows the others that this node has heard of a broken link.
        """
        if not self.reach.unreached and not any(self._reports.values()):
            return None
        return tuple(sorted(self.reach.unreached.difference(self._apart_until)))

    def on_report(self, peer: str, report: Report) -> None:
        """Store a member's latest report."""
        if report is None:
            self._reports.pop(peer, None)
        else:
            self._reports[peer] = report

    def on_apart(self, member: Member, now: float) -> None:
        """Stop reporting a member as unreachable for a while, because it is active in a view without this node.

        Removing that member would split the group in two.
        """
        self._apart_until[member.url] = now + UNREACHED_TIMEOUTS * self.context.reply_time

    def _unreached_by(self, member: Member) -> Collection[str]:
        if member.incarnation == self.context.incarnation:
            return self.report() or ()
        return self._reports.get(member.incarnation, ())

    # --- the choice -----------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """True if `review` has nothing to do."""
        return not (self.reach.unreached or self._reports or self._choice or self._apart_until)

    def review(self, heard: Mapping[Member, float], hub: Member | None, now: float) -> None:
        """Decide which members must leave because of broken links, and store them in `context.cut_off`.

        `heard` has the other members whose reports are recent. It maps each to the time of its last message.
        """
        context = self.context
        self._reports = {peer: urls for peer, urls in self._reports.items() if context.member(peer) is not None}
        self._apart_until = {url: until for url, until in self._apart_until.items() if now < until}

        members = [context.me, *heard]
        choice = self._choose([member for member in members if member.incarnation not in context.stops], hub)
        if not context.leaves:  # a change would wait in vain for an unreached member that is shutting down
            unreached = self._unreached_by(context.me)
            choice |= {member.incarnation for member in heard if member.url in unreached} & context.stops.keys()
        if hub is not None and hub.incarnation not in (context.incarnation, *choice):
            choice = frozenset()  # a hub that stays decides alone

        if choice != self._choice:
            self._choice, self._chosen_at = choice, now
            context.cut_off &= choice
        elif choice != context.cut_off and self._is_choice_stable(heard.values(), now):
            context.cut_off = choice
            ids = ", ".join(member.id for member in members if member.incarnation in choice)
            reasons = ", ".join(f"{one.id} cannot reach {other.id}" for one, other in self._links_among(members))
            context.note(f"{ids} must leave the view: {reasons}")

    def _links_among(self, members: Sequence[Member]) -> list[tuple[Member, Member]]:
        by_url = {member.url: member for member in members}
        return [(one, by_url[url]) for one in members for url in self._unreached_by(one) if url in by_url]

    def _choose(self, members: Sequence[Member], hub: Member | None) -> frozenset[str]:
        """Return the members that should leave so that no broken link remains among `members`.

        In a large view, `hub` is the only member that receives all reports. The hub stays so that it can act on them,
        unless that would cost the quorum.

        Nobody is chosen if the remaining members' leader would be another node that has sent this node no report.
        """
        links = self._links_among(members)
        ends = frozenset(frozenset((one.replica, other.replica)) for one, other in links if one is not other)
        if not ends:
            return frozenset()

        out = left_out(ends, None if hub is None else hub.replica)
        if self.needs_earlier_voters and not self._leaves_quorum(members, out):
            out = next((other for other in alternatives(ends) if self._leaves_quorum(members, other)), out)
        leader = min((member for member in members if member.replica not in out), key=lambda member: member.replica)
        if leader is not self.context.me and leader.incarnation not in self._reports:
            return frozenset()  # it knows of no broken link yet, so it would not take the lead
        return frozenset(member.incarnation for member in members if member.replica in out)

    @property
    def needs_earlier_voters(self) -> bool:
        """True if the next view change also needs a quorum of an earlier view's members.

        In that case, removing the fewest possible members may lose that quorum.
        """
        return self.context.config.majority and not self.context.complete

    def _leaves_quorum(self, members: Iterable[Member], out: Collection[int]) -> bool:
        assert self.context.view is not None
        staying = (member for member in members if member.replica not in out)
        return is_quorum(votes_of(staying), self.context.view.voters(self.context.complete))

    def _is_choice_stable(self, spoken_at: Iterable[float], now: float) -> bool:
        """Return True once the choice of who must leave has been stable for a ping timeout.

        The wait gives members time to retract their reports.

        `spoken_at` has the time of the last message from each member that is still heard. All these messages must have
        arrived at least half a timeout after the choice, which shows that no sender is merely paused.
        """
        timeout = self.context.config.ping_timeout
        return now - self._chosen_at >= timeout and all(at - self._chosen_at >= timeout / 2 for at in spoken_at)

    def on_pause(self, now: float) -> None:
        """Restart the wait for fresh reports, because this process was paused."""
        self._chosen_at = now

    def forget(self) -> None:
        """Forget the members of the view that this node has left."""
        self._reports.clear()
        self._apart_until.clear()
        self._choice = self.context.cut_off = frozenset()

    # --- what follows from it -------------------------------------------------------------------

    def shuns(self, member: Member) -> bool:
        """Return True if a member must leave, but this node cannot reach it to say so.

        This node then stops renewing that member's lease, and counts it as silent. The result is False if a broken link
        forces this node to leave too.
        """
        cut_off = self.context.cut_off
        if member.incarnation not in cut_off or self.context.incarnation in cut_off:
            return False
        return member.url in self._unreached_by(self.context.me)

    def bars(self, joiner: Member, report: Collection[str], heard: Iterable[Member]) -> bool:
        """Return True if a broken link is reported between a joining node and a member that stays."""
        staying = (member for member in (self.context.me, *heard) if not self.context.rank(member.incarnation))
        return any(member.url in report or joiner.url in self._unreached_by(member) for member in staying)
