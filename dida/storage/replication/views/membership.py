"""Membership: views and their changes, and what becomes of a node that was removed.

The lowest member that is not suspected leads a change of the view under a numbered ballot. FLUSH stops the old view at
all nodes that go on, LEVEL gives each of them what any of them has, and INSTALL begins the new view. If the leader dies
midway, the next one starts over with a higher number. Each node follows the highest ballot that it has promised.

With `majority`, every view that serves descends from the one that served before it. Three rules ensure that:

1. A view serves only once it is **complete**: every member has entered it, and has answered a heartbeat there. A node
   that has promised a higher ballot answers none.
2. A node votes on a change of a view only if it has entered no later one. A node with a disk never forgets its promise
   or its last view, and a node without one loses its vote when it forgets them.
3. A change needs a quorum of the view that it changes and, unless that is known to be complete, of each earlier view
   back to the last complete one (`dida.protocols.replication.quorums`).

So a view that serves and a higher ballot that does not descend from it would both have a quorum of their last common
ancestor, and would share a voter. Rule 1 forbids that if the voter promised first, and rule 2 if it served first.

`detection` finds out which members are alive, `joining` brings other nodes in, `next_view` and `first_view` choose the
members, `view_change` is the leader's side of one change, and `sides` says which of two rival views gives way. The rest
is here, since it all reads the same promise.

Sources: virtual synchrony (Birman and Joseph, 1987); ballots as in Paxos (Lamport, 1998).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from attrs import Factory, define, field
from msgspec.structs import replace

from dida.base.addresses import Address, StorageAddress
from dida.base.timestamps import Timestamp, merged
from dida.protocols.replication.peers import Has
from dida.protocols.replication.pings import Alive
from dida.protocols.replication.records import PreparedId, Range
from dida.protocols.replication.views import Counts, Flush, Heard, Install, Join, Level, Member, View
from dida.protocols.wire.messages import Error, Ok, Reply
from dida.protocols.wire.servers import ServerList
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import Entered, Promised
from dida.storage.replication.base.outputs import CHANGING, Discarded
from dida.storage.replication.base.streams import successor
from dida.storage.replication.detection import FOREVER, STALL, Detection
from dida.storage.replication.state.recovery import Recovered
from dida.storage.replication.state.replica_state import ReplicaState, with_found
from dida.storage.replication.views import sides
from dida.storage.replication.views.first_view import FirstView
from dida.storage.replication.views.joining import Joining
from dida.storage.replication.views.leaving import Leaving
from dida.storage.replication.views.losses import Losses, beyond
from dida.storage.replication.views.next_view import NextView
from dida.storage.replication.views.refusals import Refusals, name_clash
from dida.storage.replication.views.servers import ServerChanges
from dida.storage.replication.views.view_change import ViewChange


@define
class Membership:
    """One replica's share in the agreement on the members."""

    context: ReplicaContext
    state: ReplicaState
    named: tuple[StorageAddress, ...]
    started: float
    detection: Detection = field(init=False)
    joining: Joining = field(init=False)
    leaving: Leaving = field(init=False)
    next_view: NextView = field(init=False)
    first_view: FirstView = field(init=False)
    servers: ServerChanges = field(init=False)
    refusals: Refusals = field(init=False)
    _review_at: float = field(init=False, default=0.0)
    """When the speed of the disk is next compared with that of the others."""
    entered: bool = False
    """True if a view was entered: the owner restarts the transactions, and resets this."""
    fenced: str | None = None
    """Why this node was removed: the owner fails what waits, forgets the state, and resets this."""
    promised: tuple[int, str] = (0, "")
    """The number and the leader of the highest ballot that this node has promised to follow."""
    departed: dict[int, Member] = Factory(dict)
    """Replica to the member that was removed last."""
    changing_since: float | None = None
    times_fenced: int = 0
    to_restore: Recovered | None = None
    """What this node's disk has, after it has started over. The owner uses that state, and resets this."""
    losses: Losses = Factory(Losses)
    halted: dict[str, float] = Factory(dict)
    """Members that have reported that they are in a change of the view, or a hub that grants no lease; since when."""
    wants_transactions: bool = False
    """True if a commit waits here for a view with transactions."""
    _ballot: ViewChange | None = None
    _kept: bool = False
    """True if what is prepared here is of the view before, for another change of that which this node follows."""
    _bound: set[str] = Factory(set)
    """With `majority`: leaders whose changes of the view in force this node has promised to follow."""
    _lacking: tuple[str, ...] = ()
    """The ids of the members for lack of which the view in force is stalled."""
    _stalled_since: float = FOREVER
    _outsider_met: float = -FOREVER
    """When this node last heard from one that is not in its view."""

    def __attrs_post_init__(self) -> None:
        self.detection = Detection(self.context, self.state)
        self.joining = Joining(self.context, self.state, self.detection, self.named, self.losses)
        self.leaving = Leaving(self.context, self.state, self.detection, self.joining)
        self.next_view = NextView(self.context, self.detection, self.joining, self.leaving)
        self.first_view = FirstView(self.context, self.joining)
        self.servers = ServerChanges(self.context, self.detection)
        self.refusals = Refusals(self.context)

    def follow(self, servers: ServerList, address_of: Callable[[str], Address]) -> None:
        """Take the list of servers that this node's machine has. `address_of` locates a server's storage node."""
        self.context.machine_servers = servers
        self.servers.address_of = address_of
        self._name_servers()

    def _name_servers(self) -> None:
        named = self.servers.named()
        if named:
            self.named = self.joining.named = named
            listed = {each.replica for each in named}
            self.departed = {replica: member for replica, member in self.departed.items() if replica in listed}

    def begin_with(self, state: ReplicaState) -> None:
        """Use this state from now on."""
        self.state = self.detection.state = self.joining.state = state
        self.leaving.state = self.joining.joiners.state = state

    @property
    def awaited(self) -> tuple[str, ...]:
        """The ids of the nodes without which this one cannot go on."""
        return self.first_view.awaited if self.context.view is None else self._lacking

    # --- what happens ---------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Send heartbeats, suspicions, joins and probes, and change the view if this node leads."""
        passed = self.detection.look_at_clock(now)  # a pause does not count
        self.started += passed
        self.joining.view_met += passed
        self.joining.wanted_at += passed
        self._stalled_since += passed
        self.leaving.tick(now)
        if self.leaving.left is not None:
            return
        if self.context.disk is not None and (self.context.speeds.is_slow or now >= self._review_at):
            self._review_at = now + self.context.config.ping_timeout / 10
            self._review_disk(now)
        if self.context.view is not None:
            self.detection.tick(now)
            self.joining.probe(now)
            self.joining.load_joiners(now)
            if self.context.config.majority:
                self._review_stall(now)
        elif self._is_abandoned_witness(now):
            self._start_over("it is no longer needed as a witness", 0, now)
        else:
            self.joining.seek(now)
        if self.fenced is None:
            self._lead(now)

    def next_due(self, now: float) -> float:
        """In a view: return when a tick next has something to do, or `now` if the view may be about to change."""
        context = self.context
        if self.leads or self._lacking or self.halted or context.leaves or context.stops or context.speeds.wants_trial:
            return now
        return min(self.detection.next_due(now), self.joining.next_due(now))

    def _review_disk(self, now: float) -> None:
        context, speeds = self.context, self.context.speeds
        was_slow = speeds.is_slow
        if context.view is None:
            speeds.review_outside(now)
        elif context.serving:
            peers = [member.component for member in context.others()]
            speeds.review_as_member([peer for peer in peers if not context.rank(peer)], self.joining.majority, now)
        if speeds.is_slow and not was_slow:
            context.note(f"a sync takes {speeds.typical:.2g} s, far longer than elsewhere: this node steps out")

    def on_refused(self, url: str, at: float, now: float) -> None:
        """Note that a process is dead: nobody listened at `url` when a connection was tried at the time `at`.

        What this node learns late, because it was paused, says nothing about now.
        """
        if now - at > STALL:
            return
        for member in self.context.others():
            if member.url == url and member.component not in self.detection.gone:
                if not self.detection.bury(member.component, now):
                    self.joining.probe_at_once()
                self.context.note(f"{member.id} ({url}) is dead: its port refuses connections")
        self.joining.drop(url)
        self.leaving.heirs = {c: m for c, m in self.leaving.heirs.items() if m.url != url}

    def on_join(self, request: Join, now: float) -> Reply:
        """Answer a node that has no view."""
        self._outsider_met = now
        if self.joining.must_step_down_for(request):
            # Outside the view nothing is written, so `first_view` can compare what all members really have.
            why = f"{request.member.id} has updates that this node lacks, and it has none of its own"
            self._start_over(why, 0, now, keep_state=True)
        return self.joining.on_join(request, now)

    def on_beat(self, peer: str, sent: float, alive: Alive | None, now: float) -> None:
        """Process the reply to a heartbeat; None: it did not get through."""
        if alive is not None and not alive.lease and self.detection.is_hub(peer):
            self.halted.setdefault(peer, now)  # it waits for some member, and leads no change if it leaves
        elif alive is not None:
            self.halted.pop(peer, None)
        self.detection.on_beat(peer, sent, alive, now)

    # --- leading a change -----------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """True if this node leads a change of the view."""
        return self._ballot is not None

    @property
    def _chooser(self) -> FirstView | NextView:
        return self.first_view if self.context.view is None else self.next_view

    def _wanted(self, now: float) -> tuple[Member, ...] | None:
        """Return the members that the next view should have; None if there is nothing to change."""
        if self.context.view is None:
            return self.first_view.members(self.started, self.times_fenced > 0, now)
        halts = [*self.halted.values(), *([self.changing_since] if self.changing_since is not None else [])]
        stuck = any(now - since > self.context.reply_time for since in halts)
        stuck = stuck or (self.changing_since is not None and self.promised[1] in self.context.stops)
        needed = stuck or self.wants_transactions or self._ballot is not None or self.servers.is_due(now)
        return self.next_view.members(needed, now)

    def _lead(self, now: float) -> None:
        wanted = self._wanted(now)
        if wanted is None and self.context.leaves:
            self._ballot = None  # another one leads
        if self.context.view is not None and not self.detection.leads(now):
            self.detection.dead(now)  # this asks the others about suspects, and the leader may be one
        ballot = self._ballot
        if wanted is None:
            if ballot is not None and self.context.view is None:
                self._ballot = None
            return
        leaving = self.next_view.leavers(wanted, now)
        outdated = (
            ballot is None
            or (ballot.members, ballot.leaving) != (wanted, leaving)
            or self.promised != (ballot.number, self.context.incarnation)
        )
        if outdated or (ballot is not None and now - ballot.begun > 3 * self.context.reply_time):
            known = self.context.view.number if self.context.view is not None else 0
            number = max(self.promised[0], known, self.joining.remembered[1]) + 1
            self._drop_kept()
            ballot = self._ballot = ViewChange(
                self.context,
                self.state,
                number,
                wanted,
                leaving,
                now,
                self._chooser.returning(),
                self.joining.joiners.promises(),
                self._chooser.era,
            )
            self.promised = (number, self.context.incarnation)
            self._persist_promise()
            self._stop(now)
        assert ballot is not None
        self._push_on(ballot, now)

    def _stop(self, now: float) -> None:
        """Note that the old view is no longer in force here."""
        self.context.serving = False
        self.changing_since = now

    def _push_on(self, ballot: ViewChange, now: float) -> None:
        """Send what the change needs next; install the new view when all its members have all there is."""
        if not ballot.advance(now, self._heirs(ballot, now)):
            return
        assert ballot.base is not None
        self.servers.outdated = ballot.outdated
        recovered = self.joining.recovered_in_use
        old = recovered.view if recovered is not None else self.context.view
        voters = self._chooser.voters()
        view = View(
            number=ballot.number,
            leader=self.context.incarnation,
            members=ballot.members,
            previous=self._state_of,
            before=tuple(each.members for each in voters),
            tie_breakers_before=tuple(each.servers for each in voters),
            found=ballot.found,
            era=ballot.era,
            lineage=self.context.lineage if self._state_of else self.context.incarnation,
            transactions=ballot.supports_transactions and (self.wants_transactions or self.state.transactions),
            servers=self.servers.for_next_view(old, ballot.members, now),
        )
        view = replace(view, folders=self.servers.folders(old, view))
        self._ballot = None
        self._enter(view, with_found(ballot.base, ballot.found), now, (*ballot.others, *ballot.leaving))

    def _heirs(self, ballot: ViewChange, now: float) -> list[Member]:
        """Return those that may have begun a view without this node, which leaves, and are not known to be dead.

        The leader of that change may have informed them alone.
        """
        there = {m.component for m in (*ballot.members, *ballot.leaving)}
        heirs = [m for m in self.leaving.heirs.values() if m.component not in there]
        dead = self.detection.dead(now) if heirs else set()
        return [m for m in heirs if m.component not in dead]

    def on_flushed(self, peer: str, message: Flush, has: Has | None, now: float, outside: bool = False) -> None:
        """Process the reply to a FLUSH: a member has stopped the old view, and has this.

        `outside`: it is in no view, and lacks the state for any.
        """
        ballot = self._ballot
        if ballot is None or ballot.number != message.number or ballot.base is not None:
            return
        if not any(m.component == peer for m in (*ballot.members, *ballot.leaving)):
            if has is not None or outside:  # if a later life of its process has answered, this heir is dead
                ballot.answered.add(peer)
                self._push_on(ballot, now)
        elif has is not None and has.component in ("", peer):  # a later life has nothing of what `peer` had
            ballot.have[peer] = has.have
            ballot.prepared[peer] = set(has.prepared)
            ballot.supports_transactions &= has.transactions
            if self.context.servers is not None and not has.follows_list:
                ballot.outdated.add(peer)
            self.detection.listen_to_all(peer, now)
            self._push_on(ballot, now)

    def on_levelled(self, peer: str, message: Level, has: Has | None, now: float) -> None:
        """Process the reply to a LEVEL: a member has taken a part of what it lacked."""
        ballot = self._ballot
        if ballot is not None and ballot.number == message.number and has is not None and ballot.base is not None:
            ballot.have[peer] = has.have
            ballot.prepared[peer] = set(has.prepared)
            ballot.asked.pop(peer, None)
            self._push_on(ballot, now)

    def on_fetched(self, peer: str, ranges: tuple[Range, ...], now: float) -> bool:
        """Process the reply to the leader's fetch in a change; return False if it belongs to no change."""
        ballot = self._ballot
        if self.context.serving or ballot is None or ballot.base is None or peer not in ballot.have:
            return False
        self.state.accept(ranges, now)
        ballot.asked.pop(peer, None)
        self._push_on(ballot, now)
        return True

    # --- following a change ---------------------------------------------------------------------

    def on_flush(self, message: Flush, now: float) -> Reply:
        """Promise to follow this ballot and no lower one; stop the old view; report what is here."""
        if not any(m.component == self.context.incarnation for m in (*message.members, *message.leaving)):
            return self.context.other_view()
        if (message.number, message.sender) < self.promised:
            return Error(CHANGING, (), {"promised": self.promised[0]})
        if self.context.view is None and message.view != self.joining.loaded:
            return Error(CHANGING, ("not loaded",))
        # Only the giver of a witness's snapshot has checked that the witness has entered no later view.
        if self.joining.is_witness and self.joining.has_snapshot_of_another(message.sender):
            return Error(CHANGING, ("not loaded",))
        if (message.number, message.sender) != self.promised:
            self.promised = (message.number, message.sender)
            self._persist_promise()
            self._ballot = None
            if self.context.view is None and not self.context.recovered_view:
                # What a joiner has prepared came from another leader, for a view that may never begin.
                self.state.drop_prepared(*self.state.prepared)
            self._drop_kept()
        if self.context.view is not None and self.context.config.majority:
            self._bound.add(message.sender)
        if self.context.view is not None and not any(m.component == self.context.incarnation for m in message.members):
            self.leaving.stops_for(f"{message.number}@{message.sender}", message.members)
        for run, epoch in message.promises.items():
            self.state.fence(run, epoch, now)
        self._stop(now)
        return self._has()

    def _persist_promise(self) -> None:
        if self.context.disk is not None:
            self.context.disk.put(Promised(*self.promised))

    def _drop_kept(self) -> None:
        """The view in force is changed: what was prepared before it is none of its transactions."""
        if self._kept:
            self.state.drop_prepared(*self.state.prepared)
            self._kept = False

    def _has(self) -> Reply:
        """Report what is logged and prepared here."""
        prepared = [each.name for each in self.state.prepared.values()]
        has = {"have": self.state.log.have, "component": self.context.incarnation, "prepared": prepared}
        follows = {"follows_list": True} if self.context.servers is not None else {}
        return Ok((), has | {"transactions": True} | follows | self.context.completeness())

    def on_changing(self, peer: str, number: int, now: float) -> None:
        """Note that a member is in a change of the view; the next ballot here is higher than the one it follows."""
        if self.context.member(peer) is not None:
            self.halted.setdefault(peer, now)
        if number > self.promised[0]:
            self.promised = (number, "")

    def on_level(self, message: Level, now: float) -> Reply:
        """Log what the survivors have, without showing it."""
        if (message.number, message.sender) != self.promised:
            return Error(CHANGING, (), {"promised": self.promised[0]})
        # The state may have been replaced since the promise, and these updates belong to the one that was reported.
        has_other_state = message.view != self._state_of or self.joining.has_snapshot_of_another(message.sender)
        if has_other_state:
            return Error(CHANGING, ("not loaded",))
        self.changing_since = now
        self.state.accept(message.ranges, now)
        for each in message.prepared:
            self.state.prepare(each)
        return self._has()

    def on_install(self, sender: str, view: View, base: Timestamp, now: float) -> Reply:
        """Begin the new view, or end this incarnation if the view does not have it."""
        mine = self.context.view
        if mine is not None and mine.name == view.name:
            return Ok()
        if mine is not None and mine.rank > view.rank:
            return self.context.other_view()
        if mine is None and self._apply_missed_install(view, base, now):
            return Ok()
        self._bound.discard(sender)  # a leader that installs another view has given its change up
        if self._enters(view, base, now):
            return Ok()
        if self._must_compare_with(view):
            self._probe_members_of(view)
        elif mine is not None or view.member(self.context.incarnation) is not None:
            self._give_way(sender, view, base, False, now)
        return self.context.other_view()

    def _apply_missed_install(self, view: View, base: Timestamp, now: float) -> bool:
        """Apply an INSTALL that this node missed before it restarted, so that it can vote in that view.

        Otherwise those that have entered the view and those that have not might both be too few. It is safe whatever
        this node has promised since, because the incarnation that the view names is dead: the view can never serve.
        """
        recovered = self.joining.recovered_in_use
        me = view.life_of(self.context.me.folder)
        if recovered is None or me is None or me.component == self.context.incarnation:
            return False
        state, copied = self.state, ""
        if view.previous != self.context.recovered_view:
            if recovered.copy is None or view.previous != recovered.copied:
                return False
            state, copied = recovered.copy, recovered.copied
        if view.rank <= self.joining.last_view or not state.stands_at(base, view.found):
            return False
        assert self.context.disk is not None
        self.context.disk.put(Entered(me.component, view, dict(base), view.found, copied, keep=False))
        state.transactions |= view.transactions
        state.settle(base, view.found, [m.component for m in view.members], (), now)
        self.to_restore = Recovered(state, me.component, view, dict(base), promised=(view.number, view.leader))
        return True

    def _enters(self, view: View, base: Timestamp, now: float) -> bool:
        """Enter the view, if this node is one of its members and has the state; return True if so."""
        if view.member(self.context.incarnation) is None or not self._continued_by(view, base):
            return False
        self._enter(view, base, now)
        return True

    def _give_way(
        self, peer: str, view: View, base: Timestamp, complete: bool, now: float, counts: Counts | None = None
    ) -> None:
        """End this incarnation: `peer` is in a view of higher rank, which this node cannot enter.

        It ends in order if it leaves, and that view has all that it has. With `majority` it does not end before all
        members of that view are known to have entered it: it may still come to nothing, and then what this node has,
        and its vote, are needed. A node that leaves, and has promised no other to change its view, need not wait for
        that.
        """
        decided = complete or self.context.view is None or not self.context.config.majority
        if (decided or self._bound <= {view.leader}) and self.leaving.succeeded(view, base):
            return
        if decided:
            self.fence(view, now, counts)
        elif self._ballot is not None and any(m.component == peer for m in self._ballot.members):
            self._ballot.lost = True
            for member in self._ballot.members:  # they may go over to that view
                if member.component != self.context.incarnation and view.member(member.component) is not None:
                    self.context.send(member, Install(**self.context.stamp(), installs=view, base=base))

    @property
    def _state_of(self) -> str:
        """The view whose state is here: the view in force, or the one from which this node has its snapshot."""
        return self.joining.loaded if self.context.view is None else self.context.view_name

    def _continued_by(self, view: View, base: Timestamp) -> bool:
        """Return True if the state here is the one with which `view` begins.

        That is the state of the view that it changes, or of a sister: another view that changed the same one at the
        same time, and had the same updates. `base` alone does not show that: two sides that went on apart may have the
        same timestamps once dead incarnations have left them. A node that has promised to change its view does not go
        over to a sister: each of the two might then need it.
        """
        mine = self.context.view
        sister = mine is not None and view.previous == mine.previous and not self._bound
        alike = sister or view.previous == self._state_of
        return alike and self.state.stands_at(base, self._left_to_commit(view))

    def _left_to_commit(self, view: View) -> tuple[PreparedId, ...]:
        """Return what this node commits when it enters the view: a sister has begun with some of it."""
        mine = self.context.view
        sister = mine is not None and view.previous == mine.previous
        return tuple(each for each in view.found if not (sister and mine is not None and each in mine.found))

    def _enter(self, view: View, base: Timestamp, now: float, others: Iterable[Member] = ()) -> None:
        """Begin a view. Its leader tells the `others` once it is on disk here, since one of them may end for it."""
        context = self.context
        old, stamp = context.view, context.stamp()
        description = self._note_members(old, view, base, now)
        found = self._left_to_commit(view)
        self._note_away(old, view)
        context.enter(view, base)
        if old is None:
            context.speeds.on_admitted(now)
        # A node that has promised a higher ballot enters the view but does not serve, so the view cannot become
        # complete. It keeps what it has prepared, because it has reported that to the other leader.
        follows_another = self.promised > (view.number, view.leader)
        if context.disk is not None:
            me = context.incarnation
            context.disk.put(Entered(me, view, dict(base), tuple(found), self.joining.loaded, follows_another))
        live = {m.component for m in view.members}
        stayed = [m.component for m in old.members] if old is not None else []
        self.state.settle(base, found, live, stayed, now, keep=follows_another)
        self._kept = follows_another
        agreed = self.promised == (view.number, view.leader)
        self.detection.enter(self.changing_since if agreed else None, now)
        self.joining.enter()
        self.servers.enter()
        self._name_servers()
        if self.next_view.least_era:
            self.joining.probe_at_once()  # the rival takes writes until it hears of this view
        self._forget_change()
        self.promised = max(self.promised, (view.number, view.leader))
        context.serving = not follows_another
        self.changing_since = now if follows_another else None
        context.note(f"view {view.number}: {description}")
        if context.config.majority and 0 < 2 * view.disks <= len(view.members):
            context.note_once("the group does not survive a restart of all until more than half have --data")
        if view.transactions and not self.state.transactions:
            self.state.transactions = True
            context.note("transactions enabled: older releases can no longer join this group or open its data")
        self.wants_transactions = False
        self.entered = True
        for member in others:
            context.send(member, Install(**stamp, installs=view, base=base))
        self.detection.ask_all(now)

    def _note_members(self, old: View | None, view: View, base: Timestamp, now: float) -> str:
        """Note who has come and gone with a new view, and return that in words."""
        removed = [m for m in old.members if view.member(m.component) is None] if old is not None else []
        left = [m for m in removed if self.context.rank(m.component)]
        failed = [m for m in removed if m not in left]
        silent = [m for m in failed if not self.detection.is_gone(m.component, now)]
        confirmed = {m.replica: self.state.table.get(m.component, {}) for m in silent}
        self.losses.enter(view, base, self.context.base if old is not None else None, confirmed)
        for member in removed:
            self.departed[member.replica] = member
            self.joining.remember(member)
        for member in view.members:
            self.departed.pop(member.replica, None)
            if member.component not in self.context.stops:
                self.joining.stopped.discard(member.url)
            self.joining.remember(member)
        text = ", ".join(m.id for m in view.members)
        if failed:
            text += f"; without {', '.join(m.id for m in failed)}"
        if left:
            text += f"; {', '.join(m.id for m in left)} left"
        return text

    def _note_away(self, old: View | None, view: View) -> None:
        """Remember from now on what changes, for members that may come back with what they had on their disks."""
        there = {member.folder for member in view.members}
        for folder in there.intersection(self.state.away):
            del self.state.away[folder]
        gone = [m.folder for m in old.members if m.folder not in there] if old is not None else []
        if gone:
            assert old is not None
            unsure = self.state.unsure()
            self.state.away.update({folder: (old.name, set(unsure)) for folder in gone if folder})

    # --- other views ----------------------------------------------------------------------------

    def on_other_view(
        self, peer: str, view: View | None, base: Timestamp, complete: bool, now: float, counts: Counts | None = None
    ) -> None:
        """Follow a peer's view, help it into this node's, or find out that this node was removed."""
        mine = self.context.view
        self._outsider_met = now
        if view is None or mine is None:
            if view is not None:
                self.joining.on_joined(Heard(view.members, view.name), now)
                if view.member(self.context.incarnation) is not None:
                    self.on_install("", view, base, now)
            elif mine is not None and peer:
                self._install_at(peer)
            return
        if view.name == mine.name:
            return
        if counts is not None and self._stands_against(view, counts, now):
            if self.context.member(peer) is not None:
                self.detection.bury(peer, now)  # a later incarnation has answered in its place
        elif view.rank > mine.rank:
            if not self._enters(view, base, now):
                self._give_way(peer, view, base, complete, now, counts)
        elif peer:
            self._install_at(peer)

    def _is_rival(self, view: View) -> bool:
        mine = self.context.view
        return mine is not None and not self.context.config.majority and sides.are_rivals(mine, view)

    def _stands_against(self, view: View, counts: Counts, now: float) -> bool:
        """Return True if rank does not decide between this view and a rival. Outrank one that must give way."""
        if not self._is_rival(view):
            return False
        mine = self.context.view
        assert mine is not None
        for member in view.members:
            self.joining.remember(member)
        if clash := name_clash(mine, view):
            self.refusals.report(clash, now)  # the loser would discard its state, and then could not join
            return True
        if view.rank < mine.rank:
            return False

        ours = sides.side_counts(self.state)
        if sides.prevails(ours, counts):
            reason = "has no updates of its own"
        elif view.lineage != mine.lineage and sides.has_more(ours, counts):
            reason = "began apart, and has fewer updates"
        else:
            return False
        ids = ", ".join(member.id for member in view.members)
        self.context.note_once(f"keeps its records, since the view of {ids} {reason}")
        self.next_view.least_era = max(self.next_view.least_era, view.era + 1)
        return True

    def _must_compare_with(self, view: View) -> bool:
        """Return True if this node has updates that it must not discard before it knows the counts of that view."""
        return self._is_rival(view) and bool(sides.side_counts(self.state).total)

    def _probe_members_of(self, view: View) -> None:
        for member in view.members:
            self.joining.remember(member)
        self.joining.probe_at_once()

    def _install_at(self, peer: str) -> None:
        member = self.context.member(peer)
        if member is not None and self.context.view is not None:
            message = Install(**self.context.stamp(), installs=self.context.view, base=self.context.base)
            self.context.send(member, message)

    # --- starting over --------------------------------------------------------------------------

    def fence(self, view: View, now: float, counts: Counts | None = None) -> None:
        """Ask to join as a new incarnation, because `view` has begun and this node cannot enter it.

        It was removed while it was alive, or taken in with a state that it no longer has, since both sides of a
        partition gave it theirs. `counts` are those of `view`, if they are known.
        """
        context = self.context
        leaves = context.leaves
        have = self.state.log.have if context.view is not None else {}
        # What a member that goes on there has confirmed is not lost.
        stay = [m.component for m in context.others() if view.member(m.component) is not None]
        known = [self.state.table[incarnation] for incarnation in stay]
        lost = beyond(have, merged(context.base, *known)) + self.losses.alone
        if context.view is not None:
            lost = self._count_lost(lost, view, counts)
        if leaves and stay and not lost:
            self.leaving.taken_over(view, have)
            return
        keeps_state = context.disk is not None or self.joining.recovered is not None
        if keeps_state:
            lost = 0  # it keeps its state until it gets a snapshot, which shows what is lost
        else:
            self.losses.discard(lost, now)
        if lost:
            context.out.append(Discarded(self.state))
        for member in view.members:
            self.joining.remember(member)
        if not context.config.majority:
            self.joining.view_met = now  # otherwise a node without a member list would resume before it has asked
        what = "removed from the view" if context.view is not None else "taken in with a state that it no longer has,"
        text = self._start_over(f"{what} by {view.leader} (view {view.number})", lost, now, keeps_state)
        if leaves:
            self.leaving.removed(lost == 0, text)

    def _count_lost(self, unconfirmed: int, view: View, counts: Counts | None) -> int:
        """Return how many updates this member discards for another view, at most."""
        began_apart = view.lineage not in ("", self.context.lineage)
        if counts is None and began_apart:
            counts = Counts({})
        if counts is None:
            return unconfirmed
        if began_apart or self._is_rival(view):
            return sides.possibly_missing_from(counts, sides.own_counts(self.state))
        return min(unconfirmed, sides.missing_from(counts, sides.logged_counts(self.state)))

    def _review_stall(self, now: float) -> None:
        """Notice when the view cannot be changed, and step down if that may let the group go on.

        Nodes in different views, or in a view and outside it, cannot vote together. Once all of them are outside, they
        compare what their disks have. Stepping down is as safe as a restart. It needs a disk, since the node would
        otherwise lose its state and its vote.

        A slow member or a large snapshot causes no stall, because those nodes still answer. While this node's own view
        is not on disk yet, the others cannot have heard of it, so their silence does not count.
        """
        context, disk = self.context, self.context.disk
        is_writing = disk is not None and not context.is_synced(disk.entered)
        has_lease = now < self.detection.lease_until()
        lacking = () if has_lease or is_writing else tuple(m.id for m in self.next_view.lacking(now))
        if not lacking:
            self._stalled_since = FOREVER
        elif not self._lacking:
            self._stalled_since = now
            remedy = " (if their data is gone for good, see dida recover)" if context.servers is not None else ""
            context.note(f"waits for {', '.join(lacking)}: too few members answer{remedy}")
        self._lacking = lacking
        self.joining.is_stalled = bool(lacking)
        is_due = now - self._stalled_since >= context.reply_time and self._outsider_met >= self._stalled_since
        if is_due and disk is not None and not context.leaves:
            self._start_over(f"the view cannot go on without {', '.join(lacking)}", 0, now)

    def _is_abandoned_witness(self, now: float) -> bool:
        """Return True if this node has set its own state aside for a tie-break that nobody pursues any more."""
        is_idle = now - self.joining.wanted_at > 2 * self.context.config.ping_timeout
        return is_idle and self.joining.is_witness and self.joining.has_unloaded_state

    def _start_over(self, why: str, lost: int, now: float, keep_state: bool = False) -> str:
        """End this incarnation, and return the reason for its clients. With a disk, the next begins as after a restart.

        It keeps its promise then. Without a disk it has no vote under its new name, so it may forget that. With
        `keep_state`, its memory stands in for a disk.
        """
        context = self.context
        if context.disk is None and not keep_state:
            self.promised = (0, "")
        elif context.view is None:
            self.to_restore = self.joining.on_disk()
        else:
            self.to_restore = Recovered(self.state, context.incarnation, context.view, context.base, context.complete)
            self.joining.kept_running = True
        self.times_fenced += 1
        incarnation = successor(context.incarnation, self.times_fenced)
        when = " when there is room on the disk" if context.is_full else ""
        text = f"{why}; joining again as {incarnation}{when}"
        context.note(text + (f"; discarded up to {lost} updates that no other member has" if lost else ""))
        for member in context.view.members if context.view is not None else ():
            self.joining.remember(member)
        context.me = replace(context.me, component=incarnation)
        context.enter(None, {})
        context.serving = False
        self.changing_since = None
        self.started = now
        self._forget_change()
        self.detection.forget()
        self.joining.forget()
        self.fenced = text
        return text

    def _forget_change(self) -> None:
        """Forget what was known about changing the view that this node has just left."""
        self._ballot = None
        self.next_view.least_era = 0
        self._bound.clear()
        self._lacking = ()
        self._stalled_since = FOREVER
        self.halted.clear()
        self.leaving.forget_heirs()
