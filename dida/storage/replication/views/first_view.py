"""Chooses the members of a view (the agreed set of storage nodes) for nodes that are in none, as after a start.

A new group waits for all named nodes. Nodes without a disk, or with `--begin`, give that up at the start deadline.

A group that has stopped normally resumes from the last view that its nodes have recovered, which is an ordinary change
of that view. In a cluster, witnesses can break a tie (`dida.protocols.replication.quorums`). A member that never
entered the view votes as a witness too. Witnesses get a snapshot first and become members of the new view, which serves
only once they have entered it. Like other joiners, they have no say in which prepared records are committed.
"""

from __future__ import annotations

from collections.abc import Sequence

from attrs import define

from dida.protocols.replication.quorums import Voters, is_quorum
from dida.protocols.replication.views import NO_VIEW, Join, Member, View, votes_of
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.detection import FOREVER
from dida.storage.replication.views.exclusion import is_exclusion
from dida.storage.replication.views.joining import Joining
from dida.storage.replication.views.sides import gives_way

WAIT_REPORT_DELAY_SECONDS = 2.0
"""Seconds after which a node reports which others it waits for."""
ABSENT_NODE_WAIT_SECONDS = 1.0
"""Seconds that a restarting node waits to hear from other nodes before it begins a view.

This wait applies when no member of the node's last view is still expected. There is no wait if all members are back
with their state and no configured node is absent.
"""
MISSING_FOLDERS_REASON = (
    "the folders that they had in the last view are missing (lost for good: dida data force on {newest})"
)
MISSING_SERVERS_REASON = "they may have the latest records (if their data is gone for good, see dida recover)"
KEPT_OUT = "they went on while a broken link kept this node out (lost for good: {remedy})"
BROKEN_LINK_REASON = (
    "a link seems to be broken, since {running} can still be heard: check the network and the firewalls"
)
DAMAGED = (
    "its folder was damaged, and it waits for a node that has the records; if there is none, "
    "begin with a backup (dida restore), or without records by removing the new folder"
)
NEVER_EMPTY = (
    "it has no records, and a cluster's server never starts an empty group: it waits for the other servers "
    "(if its disk is not mounted, mount it; if all records are lost, see dida recover)"
)


@define
class FirstView:
    """One replica's choice of the members of the view that it begins."""

    context: ReplicaContext
    joining: Joining
    era: int = 0
    """The `View.era` for the view being formed. Views are ranked by era first, and then by number."""
    awaited: tuple[str, ...] = ()
    """The ids of the nodes that this node is waiting for before it begins a view."""
    endless_wait: str = ""
    """The status message that names the nodes that this node is waiting for indefinitely, or "".

    Those nodes formed a view that this node could not join because of a broken link. The message also gives a reason or
    a remedy. It stays empty while this node still hears of a view.
    """
    _holders: tuple[Member, ...] = ()
    """The chosen members that have recovered the state of the previous view."""
    _is_complete: bool = False
    """True if all members of the previous view are known to have entered it.

    Any node that has recovered that view can report this.
    """
    _outranked: float = -FOREVER
    """When a node with a newer view on its disk was last present."""
    _excluded_at: float = -FOREVER
    """When this node was last waiting for the members of an unreachable view.

    A broken network link had kept this node from joining that view.
    """

    def returning(self) -> frozenset[str]:
        """Return the incarnations of the chosen members that were also members of the previous view."""
        return frozenset(member.incarnation for member in self._holders)

    def voters(self) -> tuple[Voters, ...]:
        """Return the groups of voters that must each approve the new view by a quorum.

        For a group's very first view, the voters are the configured nodes, even if they have restarted.
        """
        if not self.context.config.majority:
            return ()
        if (view := self._recovered_view) is not None:
            return view.voters(self._is_complete)
        return (Voters(tuple(map(str, sorted({self.context.me.replica, *self._others_named})))),)

    def members(self, started: float, fenced: bool, now: float) -> tuple[Member, ...] | None:
        """Return the members of the view that this node begins, or None if it must wait or another node leads.

        `started` is when this node began asking to join. `fenced` is True if this process has had to leave and rejoin.
        """
        config = self.context.config
        self.joining.witnesses = self._holders = ()
        self.endless_wait = ""
        if now - self.joining.view_met < 2 * config.ping_timeout:
            self.awaited = ()
            return None
        waited = now - max(started, self.joining.view_met)
        others = self.joining.present(now)
        excluding = self.joining.exclusion.awaited(others)
        if excluding and not any(self.joining.is_back_damaged(member, now) for member in excluding):
            self._excluded_at = now
            self._wait_for_excluding(excluding, waited, now)
            return None

        # A member that has just returned may be about to hear of its view, or of the other members.
        waited = min(waited, now - self._excluded_at)
        if self._is_outranked(others):
            self._outranked = now
        elif not config.majority:  # the node with the newer view may only be restarting
            waited = min(waited, now - self._outranked)
        if config.majority:
            others = [each for each in others if not self._is_leader_without_quorum(each, others)]
        if self._recovered_view is None:
            return self._new_group(others, waited, fenced)
        requests = [self.joining.request(), *others]
        if config.majority:
            return self._go_on_with_quorum(requests, waited, now)
        return self._resume_with_any(requests, waited, now)

    @property
    def _recovered_view(self) -> View | None:
        recovered = self.joining.recovered_in_use
        return recovered.view if recovered is not None else None

    @property
    def _others_named(self) -> set[int]:
        return {named.replica for named in self.joining.named if str(named.address) != self.context.me.url}

    def _is_outranked(self, others: Sequence[Join]) -> bool:
        """Return True if another node has recovered a newer view than this node has.

        Nodes that must discard their state after a partition do not count.
        """
        mine = self._recovered_view
        if any(each.counts is not None for each in others):
            others = _contenders([self.joining.request(), *others])
        return any(mine is None or view.rank > mine.rank for view in _views_of(others))

    def _is_leader_without_quorum(self, other: Join, others: Sequence[Join]) -> bool:
        """Return True if `other` would lead instead of this node, but reports that it cannot reach a quorum.

        The caller then ignores `other`. That is safe in `majority` mode, which also tolerates lost requests.
        """
        view = self._recovered_view
        if not other.unreached or other.member.replica > self.context.me.replica:
            return False

        reached = [each for each in (self.joining.request(), *others) if each.member.url not in other.unreached]
        if view is None:
            has_state = other.recovered is not None or other.has_unloaded_state
            return not has_state and not is_quorum(votes_of(each.member for each in reached), self.voters())
        witnesses = [each.member for each in _witnesses_of(view, reached)]
        return bool(_holders_of(view, [other])) and not _has_quorum(view, reached, witnesses)

    # --- a new group ----------------------------------------------------------------------------

    def _new_group(self, others: Sequence[Join], waited: float, fenced: bool) -> tuple[Member, ...] | None:
        """Return the members of a new group, or None if this node must wait or does not lead.

        Normally the members are all configured nodes. Once the start deadline has passed, the nodes that are present
        suffice. In `majority` mode, they must be a quorum. If this node has had to rejoin (`fenced`), it always waits
        for the deadline.

        A node with a disk has no start deadline unless it runs with `--begin`, or has loaded a snapshot (see
        `Config.older_deadline`). A cluster's server never begins a new group. Neither does a node whose state was lost
        with a damaged data folder.
        """
        context, joining = self.context, self.joining
        present = {request.member.replica: request.member for request in others}
        named = self._others_named
        absent = [each.id for each in joining.named if each.replica in named - set(present)]
        if context.servers is not None:
            self.awaited = tuple(absent)
        if context.servers is not None or joining.damaged:
            if waited >= WAIT_REPORT_DELAY_SECONDS and not joining.loaded:
                context.note_once(NEVER_EMPTY if context.servers is not None else DAMAGED)
            return None

        is_late = waited >= context.config.start_deadline
        if context.disk is not None and not context.config.begin:
            is_late = joining.loaded != "" and waited >= context.config.older_deadline
        if not is_late and (fenced or absent or joining.loaded):
            if context.disk is not None and not joining.loaded:
                why = "a group begins when all nodes of --storage are there (--begin: without them)"
                self._wait_for(absent, why, waited)
            return None
        self.awaited = ()
        if having := [each.member.id for each in others if each.recovered is not None or each.has_unloaded_state]:
            self._wait_for(having, "the state of the last view is on their disks", waited)
            return None
        if joining.loaded:
            present.clear()  # the giver of its snapshot is gone, and the others get that state when they join
        members = _in_order([context.me, *(m for m in present.values() if m.replica in named or is_late)])
        if members[0] is not context.me or not is_quorum(votes_of(members), self.voters()):
            return None
        return members

    # --- going on from the disks ----------------------------------------------------------------

    def _resume_with_any(self, requests: Sequence[Join], waited: float, now: float) -> tuple[Member, ...] | None:
        """Choose the members that restart a stopped group in `available` mode, which needs no quorum.

        Return None if this node must wait or does not lead.

        The group resumes from the newest view that a node has recovered. Views from the losing side of a partition are
        skipped. If members are missing, or a higher-ranking view was skipped, the new view gets a higher `era`. It then
        outranks the old views.
        """
        contenders = _contenders(requests)
        newest = _views_of(contenders)[0]
        highest = _views_of(requests)[0]
        is_takeover = highest.rank > newest.rank

        # A node that gives way cannot speak for the absent members of its side, which may have later updates. Only
        # a view that has stepped down shortens the wait, since it would otherwise be serving by now.
        has_stepped_down = any(each.kept_running for each in requests if each not in contenders)
        sides = [contenders] if has_stepped_down else [contenders, requests]
        views = []
        for nodes in sides:
            view, wait, why = self._last_view(nodes)
            if has_stepped_down:
                wait = min(wait, self._start_wait)
            if not self._has_waited(view, requests, waited, wait, why, now):
                return None
            views.append(view)

        self.era = max(view.era for view in views)
        missing = dict.fromkeys(member.id for view in views for member in _members_without_state(view, requests))
        if missing or is_takeover:
            self.era = max(self.era, highest.era, int(self.context.config.day + now)) + 1
        if missing:
            risk = "once this group takes an update, those that only they have are lost"
            self.context.note_once(f"forced start without {', '.join(missing)}: {risk}")

        return self._lead(_holders_of(newest, requests))

    def _last_view(self, requests: Sequence[Join]) -> tuple[View, float, str]:
        """Return the newest view that these nodes know of, the seconds to wait for its members, and the reason."""
        newest = _views_of(requests)[0]
        noted = max((each.noted for each in requests if each.noted), key=lambda view: view.rank, default=newest)
        if noted.rank > newest.rank:
            absence = "was kept out" if is_exclusion(noted) else "shut down"
            return noted, self.context.config.older_deadline, f"they kept running after this node {absence}"
        return newest, self._start_wait, "they were in the last view"

    @property
    def _start_wait(self) -> float:
        return max(self.context.config.start_deadline, self.context.config.ping_timeout)

    def _go_on_with_quorum(self, requests: Sequence[Join], waited: float, now: float) -> tuple[Member, ...] | None:
        """Choose the members that restart a stopped group in `majority` mode.

        Return None if this node must wait or does not lead.

        The group resumes from the newest recovered view for which a quorum is present. Skipping a newer view is safe,
        because that view cannot have served. If it had served, one of the older view's voters would have recovered it.
        """
        config = self.context.config
        views = _views_of(requests)
        view = next((each for each in views if _has_quorum(each, requests, ())), views[0])
        witnesses = [] if _has_quorum(view, requests, ()) else _witnesses_of(view, requests)
        full = ", ".join(each.member.id for each in witnesses if each.full)
        witnesses = [each for each in witnesses if not each.full]
        if not _has_quorum(view, requests, [each.member for each in witnesses]):
            newest = _holders_of(view, requests)[0].member.id
            why = (
                MISSING_FOLDERS_REASON.format(newest=newest) if self.context.servers is None else MISSING_SERVERS_REASON
            )
            why = self._reason_without_force(_absent_members(view, requests), now) or why
            if full:
                why = f"{full} cannot step in until there is room on the full disk"
            self._wait_for(_missing(view, requests) or self._absent(requests), why, waited)
            return None

        self.context.speeds.allow_for(each.sync for each in requests)
        # A member that cannot be heard may hold a lease for one timeout after this node last answered it. After a stop
        # of the whole group, the missing members also get time to return, since they may have the latest plain writes.
        wait = config.ping_timeout
        if not any(each.kept_running for each in requests):
            wait = max(wait, config.start_deadline)
        if not self._has_waited(view, requests, waited, wait, "they were in the last view", now):
            return None

        holders = _holders_of(view, requests)
        self.era = view.era
        self._is_complete = any(each.complete for each in holders)
        members = self._lead(holders)
        if members is None or not witnesses:
            return members
        loaded = self._load(witnesses, now)
        return _in_order([*members, *loaded]) if _has_quorum(view, requests, loaded) else None

    def _load(self, witnesses: Sequence[Join], now: float) -> list[Member]:
        """Send snapshots to the tie-breaking voters (`witnesses`), and return those that have loaded theirs."""
        joiners = self.joining.joiners
        ids = ", ".join(each.member.id for each in witnesses)
        self.context.note_once(f"goes on without the other half of its view once {ids} has a copy of the records")
        self.joining.witnesses = tuple(each.sender for each in witnesses)
        for request in witnesses:
            joiner = joiners.by_replica.get(request.member.replica)
            if joiner is None or joiner.request is not request:
                joiner = joiners.add(request, now)
            joiners.give_snapshot(joiner, now)
        return [member for member in joiners.ready() if member.incarnation in self.joining.witnesses]

    def _lead(self, holders: Sequence[Join]) -> tuple[Member, ...] | None:
        """Return the senders of `holders` as the new view's members, or None if this node is not their leader.

        The node with the lowest replica number leads.
        """
        members = _in_order([each.member for each in holders])
        if members[0] is not self.context.me:
            return None
        self._holders = members
        return members

    def _has_waited(
        self, view: View, requests: Sequence[Join], waited: float, wait: float, why: str, now: float
    ) -> bool:
        """Return True if this node has waited long enough for a view's absent members. If not, note who is missing."""
        lacking = _members_without_state(view, requests)
        gone = [member.id for member in lacking if self._cannot_return(member, view, requests)]
        awaited = [id for id in _missing(view, requests) if id not in gone]
        if not lacking:
            # Other nodes may be serving, or may have gone on without these. They are heard by then.
            wait = ABSENT_NODE_WAIT_SECONDS if self._absent(requests) else 0.0
        elif len(gone) == len(lacking):
            # Before they ended, they may have passed their state on to a node that is not in that view.
            awaited = self._absent(requests)
            wait = min(wait, self._start_wait if awaited else ABSENT_NODE_WAIT_SECONDS)
            why = "they may have later updates"
        if waited >= wait:
            self.awaited = ()
            return True
        if wait < FOREVER:
            why = f"{why} (it begins without them after {wait:g} s)"
        else:
            absent = _absent_members(view, requests)
            why = self._reason_without_force(absent, now) or f"{why} (lost for good: dida data force)"
        self._wait_for(awaited, why, waited)
        return False

    def _cannot_return(self, member: Member, view: View, requests: Sequence[Join]) -> bool:
        """Return True if `member` has lost or replaced the state that it had in `view`.

        In `majority` mode the result is always False.
        """
        if self.context.config.majority:
            return False
        if not member.folder:
            is_back = any(each.member.replica == member.replica for each in requests)
            return is_back or member.url in self.joining.stopped
        on_its_disk = _views_of([each for each in requests if each.member.folder == member.folder])
        return any(each.rank != view.rank for each in on_its_disk)

    def _absent(self, requests: Sequence[Join]) -> list[str]:
        """Return the ids of the configured nodes that have sent none of the `requests`."""
        absent = self._others_named - {each.member.replica for each in requests}
        return [named.id for named in self.joining.named if named.replica in absent]

    def _wait_for_excluding(self, members: Sequence[Member], waited: float, now: float) -> None:
        """Report that this node waits, with no timeout, until one of `members` returns.

        Those members continued as a group while a broken network link kept this node from joining them.
        """
        remedy = "restart this node, which then has no records"
        if self.context.disk is not None and self.joining.last_view != NO_VIEW:
            remedy = "stop this node and run dida data force on its directory, without their later commits"

        ids = [member.id for member in members]
        why = self._reason_without_force(members, now) or KEPT_OUT.format(remedy=remedy)
        self._wait_for(ids, why, waited)
        self.endless_wait = f"{self.context.me.id} waits for {', '.join(ids)}: {why}"

    def _reason_without_force(self, missing: Sequence[Member], now: float) -> str:
        """Return the explanation to log if one of the `missing` nodes may still be running, or else "".

        It replaces the usual message, which advises the user to force a start without those nodes.
        """
        reach = self.joining.detection.reach
        missing = [member for member in missing if not self.joining.is_back_damaged(member, now)]
        if running := [member.id for member in missing if reach.is_running(member.url, now)]:
            return BROKEN_LINK_REASON.format(running=", ".join(running))

        met_by_others = {member.url for request in self.joining.present(now) for member in request.heard}
        if any(member.url in met_by_others and reach.is_untested(member.url, now) for member in missing):
            return "they were in the last view"
        return ""

    def _wait_for(self, missing: Sequence[str], why: str, waited: float) -> None:
        """Record which nodes this node is waiting for. Log them once the wait reaches `WAIT_REPORT_DELAY_SECONDS`."""
        self.awaited = tuple(missing)
        if missing and waited >= WAIT_REPORT_DELAY_SECONDS:
            self.context.note_once(f"waits for {', '.join(missing)}: {why}")


def _in_order(members: Sequence[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.replica))


def _views_of(requests: Sequence[Join]) -> list[View]:
    """Return the views that these nodes have recovered, the newest first."""
    views = {each.recovered.name: each.recovered for each in requests if each.recovered is not None}
    return sorted(views.values(), key=lambda view: view.rank, reverse=True)


def _contenders(requests: Sequence[Join]) -> list[Join]:
    """Return the JOIN requests of the nodes from whose recovered state the group may resume.

    A node is left out if it has recovered no view. It is also left out if another node's state wins over its own after
    a partition, unless that would leave no node at all.
    """
    recovered = [each for each in requests if each.recovered is not None]
    return [each for each in recovered if not gives_way(each, recovered)] or recovered


def _members_without_state(view: View, requests: Sequence[Join]) -> list[Member]:
    """Return the members of a view that have not come back with its state."""
    votes = votes_of(each.member for each in _holders_of(view, requests))
    return [member for member in view.members if member.vote not in votes]


def _holders_of(view: View, requests: Sequence[Join]) -> list[Join]:
    """Return the JOIN requests of the nodes that have recovered `view`.

    A node with only a snapshot of the view does not count, since a snapshot has no prepared records.
    """
    return [each for each in requests if each.recovered is not None and each.recovered.name == view.name]


def _has_quorum(view: View, requests: Sequence[Join], witnesses: Sequence[Member]) -> bool:
    holders = _holders_of(view, requests)
    votes = votes_of([*(each.member for each in holders), *witnesses])
    return is_quorum(votes, view.voters(any(each.complete for each in holders)))


def _witnesses_of(view: View, requests: Sequence[Join]) -> list[Join]:
    """Return the nodes that may vote on a change of the view although they have not entered it."""
    witnesses = [each for each in requests if _may_witness(each, view)]
    may_have_served = not any(view.life_of(each.member.folder) for each in witnesses)
    if may_have_served and any(_may_lack_updates(each, view) for each in _holders_of(view, requests)):
        return []
    return witnesses


def _may_lack_updates(holder: Join, view: View) -> bool:
    """Return True if a restarted member may have lost updates that it had confirmed.

    That can happen if the member delays its disk syncs, or if `view` does not list its data folder. Tie-breaking votes
    are then unsafe, because no other member could supply the lost updates.
    """
    former_self = view.life_of(holder.member.folder)
    return not holder.kept_running and (former_self is None or former_self.lazy)


def _may_witness(request: Join, view: View) -> bool:
    """Return True if the sender of `request` may vote on a change of `view`, as a tie-breaker or as its member.

    The sender must never have entered `view` or a later view. To prove that, it must still have the data folder that
    `view` lists. An emptied folder gets a new name, so it does not qualify.
    """
    if request.member.folder not in view.tie_breakers and view.life_of(request.member.folder) is None:
        return False
    return request.last_view is not None and request.last_view < view.rank


def _missing(view: View, requests: Sequence[Join]) -> list[str]:
    """Return the ids of the view's members that have sent none of the `requests`."""
    present = {each.member.vote for each in requests}
    return [member.id for member in view.members if member.vote not in present]


def _absent_members(view: View, requests: Sequence[Join]) -> list[Member]:
    """Return the members of `view` from whose address no JOIN request has come.

    Any request from that address counts, even one from a node with another data directory.
    """
    urls = {each.member.url for each in requests}
    return [member for member in view.members if member.url not in urls]
