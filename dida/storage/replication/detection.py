"""Failure detection: heartbeats, the lease, suspicion, and evidence of a death.

Members send each other heartbeats. A silent member is suspected; a suspected member is dead when the others do not hear
it either, a process whose port refuses connections is dead at once. A node answers clients only while every member of
its view has answered one of its heartbeats within the lease, which is shorter than the silence after which a leader
removes a node: its lease has expired by then. `dida.storage.replication.links` deals with members that only some
of the others cannot reach.

In a large view all exchange heartbeats with one member only, the **hub**: the lowest, which leads changes anyway. The
lease of the others is what the hub grants them of its lease, counted from when they asked. So it expires when the hub's
does, and no node serves on a report older than the lease of any member. Only the lowest member may grant: a node that
leads a change in its place has not heard the hub for longer than a lease, or knows that it is dead, and then counts the
silence of the others from that moment on. docs/contributors/replication.md has the whole argument.

Sources: confirmation of suspects by other members, and doubt in oneself, as in SWIM (Das et al., 2002) and Lifeguard
(Dadgar et al., 2017); leases that are passed on: Gray and Cheriton (1989).
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from attrs import Factory, define
from msgspec.structs import replace

from dida.base.timestamps import Timestamp
from dida.protocols.replication.pings import Alive, Heartbeat, LinkNews, Suspect
from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import Ok, Reply
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.links.reach import UNREACHED_TIMEOUTS, Reach
from dida.storage.replication.links.rule import LinkRule
from dida.storage.replication.state.replica_state import ReplicaState

SUSPECT_AGAIN = 0.2
WITNESSES = 3
"""Members of a large view that are asked about a suspect; in a small view all are."""
ASK_AGAIN = 0.05
"""Time after which a member of a large view asks again for the lease that it lacks, in seconds."""
SUCCESSION_TIMEOUTS = 7
"""The timeouts that the next in line gets to replace a stopping hub. That suffices to remove a silent member too."""
STALL = 0.4
"""Time between two ticks that makes a node doubt itself, not the others, in seconds."""
FOREVER = float("inf")
NOTHING: tuple[float, Timestamp] = (-FOREVER, {})


@define(eq=False)
class _Suspicion:
    asked: float = -FOREVER
    silent: dict[str, float] = Factory(dict)
    """Other member to how long it has not heard the suspect either, in seconds."""


@define
class Detection:
    """What one replica knows of which members are alive."""

    context: ReplicaContext
    state: ReplicaState
    reach: Reach = Factory(lambda self: Reach(self.context), takes_self=True)
    """Which addresses answer this process."""
    links: LinkRule = Factory(lambda self: LinkRule(self.context, self.reach), takes_self=True)
    """Which members must leave although they are alive."""
    gone: dict[str, float] = Factory(dict)
    """Incarnations whose process is taken for dead, and from when on that counts."""
    heard: dict[str, float] = Factory(dict)
    """When a message last came from each member. A new view and a pause of this node count as one from all."""
    _found_dead_at: dict[str, float] = Factory(dict)
    """When the evidence came for each incarnation in `gone`. The answer to a later heartbeat refutes it."""
    _ignored_at: dict[str, float] = Factory(dict)
    """When a message last came from each member that `links` shuns. It is left out of `heard`."""
    _hub: Member | None = None
    """Of a large view: the lowest member (perhaps this node)."""
    _listens: dict[str, float] = Factory(dict)
    """Members whose silence this node judges, because it exchanges heartbeats with them, and since when."""
    _witness: dict[str, tuple[float, float]] = Factory(dict)
    """Other members about which it was asked: since when they have not answered it, and when it was asked last."""
    _awaited: dict[str, float] = Factory(dict)
    """Other members from which something here awaits a message, and since when."""
    _lease: dict[str, float] = Factory(dict)
    """For each member, when the latest heartbeat that it has answered was sent."""
    _renewed_at: dict[str, float] = Factory(dict)
    """When each member has last answered soon enough for its lease to be of use."""
    _granted: float = -FOREVER
    """The time until which the hub's lease lets this node answer."""
    _halted: bool = False
    """True if the hub follows a change that this node leads: it grants nothing any more."""
    _everywhere: tuple[float, Timestamp] = NOTHING
    """At the hub, the time of the last turn that computed what every member has, and the result."""
    _agreed: float = -FOREVER
    """When this node last agreed to the view in force, if it has been awake since then."""
    _beat: dict[str, float] = Factory(dict)
    """When the last heartbeat was sent to each member. The next one is due an interval later."""
    _beating: dict[str, float] = Factory(dict)
    """When each heartbeat was sent that still awaits its reply. A member gets only one at a time."""
    _suspicions: dict[str, _Suspicion] = Factory(dict)
    """What the others have said about each silent member."""
    _ticked: float | None = None
    """The time of the last tick. A long gap shows that this process was not running."""

    # --- the lease ------------------------------------------------------------------------------

    @property
    def follows(self) -> bool:
        """True if another member is the hub of this node's view."""
        return self._hub is not None and self._hub.component != self.context.incarnation

    def is_hub(self, incarnation: str) -> bool:
        """Return True if the view is large, and that is its lowest member."""
        return self._hub is not None and self._hub.component == incarnation

    def lease_until(self) -> float:
        """Return the time until which this node may answer; later it must ask the members first, or the hub."""
        if self.follows:
            return self._granted
        return min((self._answered_until(m) for m in self.context.others()), default=FOREVER)

    def _answered_until(self, member: Member) -> float:
        return self._lease.get(member.component, -FOREVER) + self.context.config.lease

    def ask_all(self, now: float) -> None:
        """Send heartbeats to the members whose reply the lease lacks."""
        if self.follows:
            assert self._hub is not None
            lacking = [self._hub] if self._granted <= now else []
        else:
            lacking = [m for m in self.context.others() if self._answered_until(m) <= now]
        least = ASK_AGAIN if self._hub is not None else 0.0
        for member in lacking:
            if now - self._beat.get(member.component, -FOREVER) >= least:
                self._heartbeat(member, now)

    def _heartbeat(self, member: Member, now: float) -> None:
        peer = member.component
        if peer not in self._beating:
            self._beating[peer] = self._beat[peer] = now
            is_hub = self._hub is not None and not self.follows
            have = self._held_everywhere(now) if is_hub else self.state.table.advertised_ts
            message = Heartbeat(**self.context.stamp(), have=have, all=is_hub, oldest=self.context.oldest, at=now)
            if lasting := self.state.table.synced_everywhere() if is_hub else self._own_lasting():
                message = replace(message, lasting=lasting)
            if self.context.is_full:
                message = replace(message, full=True)
            if self.context.disk is not None:
                message = replace(message, sync=self.context.speeds.longest, slow=self.context.speeds.is_slow)
            if (report := self.links.report()) is not None:
                message = replace(message, unreached=report)
            self.context.send(member, message)

    def _own_lasting(self) -> Timestamp:
        return self.state.table.synced_ts if self.context.me.lazy else {}

    def _held_everywhere(self, now: float) -> Timestamp:
        """Return what every member has, for the hub to report to all; computed once a turn."""
        found, least = self._everywhere
        if found != now:
            least = self.state.table.logged_everywhere()
            self._everywhere = (now, least)
        return least

    def on_heartbeat(self, message: Heartbeat, now: float) -> Reply:
        """Answer a member, which may count on the reply for its lease."""
        told = self.context.others() if message.all else (self.context.member(message.sender),)
        for member in told:
            if member is not None:
                self.state.confirm(member.component, message.have)
                self.state.table.confirm_synced(member.component, message.lasting)
        self.note_condition(message)
        have = {"have": self.state.table.advertised_ts, "transactions": True, **self.context.completeness()}
        if self.context.is_full:
            have["full"] = True
        if self.context.disk is not None:
            have.update(sync=self.context.speeds.longest, slow=self.context.speeds.is_slow)
        if lasting := self._own_lasting():
            have["lasting"] = lasting
        have.update(self.link_news(message.unreached, now))
        if self._hub is None:
            return Ok((), have)
        return Ok((), {**have, "oldest": self.context.oldest, "lease": self._grant(now)})

    def note_condition(self, message: Heartbeat) -> None:
        """Note what a member says about its disk and links. That decides who leads, so it counts during a change."""
        self.context.note_full(message.sender, message.full)
        self.context.speeds.on_peer(message.sender, message.sync, message.slow)
        self.links.on_report(message.sender, message.unreached)

    def _grant(self, now: float) -> float:
        """Return for how many seconds this node's lease lets the asking one serve; 0 if this node is not the hub."""
        if self.follows:
            return 0.0
        left = min(max(0.0, self.lease_until() - now), self.context.config.lease)
        if left == 0.0:
            self.ask_all(now)
        return left

    def on_beat(self, peer: str, sent: float, alive: Alive | None, now: float) -> None:
        """Process the reply to the heartbeat sent at `sent`; None: it did not get through.

        The lease counts from then on: a reply that is read late, after a pause for example, renews nothing.
        """
        if self._beating.get(peer) == sent:
            del self._beating[peer]
        if alive is not None and self.context.member(peer) is not None:
            self._lease[peer] = max(sent, self._lease.get(peer, -FOREVER))
            if now < sent + self.context.config.lease:
                self._renewed_at[peer] = now
            if self.is_hub(peer):
                self._granted = max(self._granted, sent + min(alive.lease, self.context.config.lease))
            if not self.context.complete:
                answered = not self.follows and all(m.component in self._lease for m in self.context.others())
                self.context.complete = alive.complete or answered
            self.context.note_full(peer, alive.full)
            self.context.speeds.on_peer(peer, alive.sync, alive.slow)
            if not alive.transactions:
                self.context.outdated.add(peer)
            self.state.confirm(peer, alive.have)
            self.state.table.confirm_synced(peer, alive.lasting)
            self.state.changed = True

    # --- evidence -------------------------------------------------------------------------------

    def hear(self, incarnation: str, now: float) -> None:
        """Note that `incarnation` is alive: a message came from it."""
        self.heard[incarnation] = now
        self._suspicions.pop(incarnation, None)
        if len(self._listens) > 1 and self.is_hub(incarnation) and not (self._halted or incarnation in self.gone):
            # The hub judges the silence of the others again. For a dead one, only its next process has answered.
            self._listens = {incarnation: self._listens[incarnation]}
            self._suspicions.clear()

    def mark_dead(self, incarnation: str, now: float) -> bool:
        """Note that a member's process is dead; return True if that alone is enough.

        While this node held its lease, that member cannot have removed it before. Otherwise (this node was paused, for
        example) it may have, and others may go on with the state: they are asked first.
        """
        self._found_dead_at[incarnation] = now
        answered = max(self._lease.get(incarnation, -FOREVER), self._agreed)
        if now < max(answered + self.context.config.lease, self._granted):
            self.gone[incarnation] = now
            return True
        self.gone.setdefault(incarnation, now + self.context.config.ping_timeout)
        return False

    def revive(self, incarnation: str, sent: float) -> bool:
        """Take a death back, and return True, if the heartbeat that this incarnation has answered was sent after it."""
        if sent <= self._found_dead_at.get(incarnation, FOREVER):
            return False
        del self.gone[incarnation], self._found_dead_at[incarnation]
        return True

    def is_gone(self, incarnation: str, now: float) -> bool:
        """Return True if its process is taken for dead."""
        return now >= self.gone.get(incarnation, FOREVER)

    def on_broken(self, url: str, now: float) -> None:
        """Send the heartbeat at once: the connection to `url` broke, which is a hint."""
        for member in self.context.others():
            if member.url == url:
                self._beating.pop(member.component, None)
                self._heartbeat(member, now)

    def on_suspect(self, message: Suspect, now: float) -> Reply:
        """Report how long this node has not heard from the suspect, and send it a heartbeat at once.

        Of a member to which it does not listen it reports since when its heartbeats are not answered.
        """
        member = self.context.member(message.component)
        if member is None:
            return Ok((), {"silent": 86_400.0})
        peer = member.component
        self._heartbeat(member, now)
        if peer in self._listens:
            return Ok((), {"silent": self._silence(peer, now)})
        since, asked = self._witness.get(peer, (now, now))
        if self.heard.get(peer, now) >= since or now - asked > self.context.config.ping_timeout:
            since = now
        self._witness[peer] = (since, now)
        return Ok((), {"silent": now - since})

    def on_suspected(self, peer: str, message: Suspect, silent: float | None) -> None:
        """Process a member's report on a suspect; None: it did not get through."""
        suspicion = self._suspicions.get(message.component)
        if suspicion is not None and silent is not None:
            suspicion.silent[peer] = silent

    def _silence(self, incarnation: str, now: float) -> float:
        """Return for how many seconds this node has not heard from a member while it listened to it."""
        since = self._listens.get(incarnation)
        return now - max(since, self.heard.get(incarnation, now)) if since is not None else 0.0

    @property
    def _doubt_after(self) -> float:
        """Silence after which others are asked, in seconds. In a large view, where they have to begin to listen, it is
        half of the time-out."""
        timeout = self.context.config.ping_timeout
        return timeout / 2 if self._hub is not None else timeout

    def dead(self, now: float) -> set[str]:
        """Return the members that are to be removed; ask others about suspects on the way."""
        config = self.context.config
        large = self._hub is not None
        least = config.ping_timeout / 4 if large else config.ping_timeout - config.ping_interval
        others = self.context.others()
        dead = {m.component for m in others if self.is_gone(m.component, now)}
        silence = {c: self._silence(c, now) for c in self._listens if c not in dead}
        suspects = {c for c, seconds in silence.items() if seconds > self._doubt_after}
        for place, member in enumerate(others):
            peer = member.component
            if peer not in suspects:
                continue
            suspicion = self._suspicions.setdefault(peer, _Suspicion())
            behind = others[place:] + others[:place] if large else others
            living = (m for m in behind if m.component not in suspects and m.component not in dead)
            witnesses = list(islice(living, WITNESSES if large else None))
            agreed = all(suspicion.silent.get(m.component, 0) >= least for m in witnesses) or self.links.shuns(member)
            is_overdue = silence[peer] > self._longest_silence(member, len(suspects))
            if silence[peer] > config.ping_timeout and (agreed or is_overdue):
                dead.add(peer)
            elif now - suspicion.asked >= SUSPECT_AGAIN:
                suspicion.asked = now
                for witness in witnesses:
                    self.context.send(witness, Suspect(**self.context.stamp(), component=peer))
        return dead

    def _longest_silence(self, member: Member, suspects: int) -> float:
        """Return the seconds after which a silent member is removed although others hear it.

        The lower of two that miss each other acts first. Under `majority`, the loser of two rival changes would report
        the records that only its own view has committed as lost. Under `available`, they would make two sides.
        """
        config, me = self.context.config, self.context.me
        seconds, head_start = 4 * config.ping_timeout, 2 * config.ping_interval
        if config.majority:
            return seconds + head_start if member.replica < me.replica else seconds
        if suspects > 1:  # a rival that misses only this node keeps more members
            return seconds + 2 * head_start
        if member != self.context.others()[0]:
            return seconds

        # Both rivals shift their time, since the other may have a release that does not.
        if member.replica < me.replica:
            return seconds + head_start
        return seconds - min(head_start, config.ping_timeout)

    def leads(self, now: float) -> bool:
        """Return True if this node is the lowest member that is not suspected, of those that are most to stay."""
        rank, timeout = self.context.rank, self.context.config.ping_timeout
        mine, number = rank(self.context.incarnation), self.context.me.replica
        for member in self.context.others():
            peer = member.component
            theirs = rank(peer)
            goes_before = theirs < mine or (theirs == mine and member.replica < number)
            is_missing = peer not in self._listens and member.url in self.reach.unreached
            if is_missing and self._is_hub_waiting(now, SUCCESSION_TIMEOUTS):
                continue  # its silence counts only once the hub follows this node's change
            if goes_before and not self.is_gone(peer, now) and self._silence(peer, now) <= timeout:
                return False
        return True

    # --- broken links ---------------------------------------------------------------------------

    def on_link_repaired(self) -> None:
        """Send the members this node's new report with the next tick, since a joiner may be waiting for it."""
        self._beat.clear()

    def link_news(self, unreached: Iterable[str] | None, now: float) -> dict[str, object]:
        """Return the members of `LinkNews` for a node that has sent that report."""
        news: dict[str, object] = {}
        if (report := self.links.report()) is not None:
            news["unreached"] = report
        if report and self.context.leaves:
            news["stopping"] = True
        if unreached and (ages := self.reach.reply_ages(unreached, now)):
            news["reached"] = ages
        return news

    def on_link_news(self, peer: str, news: LinkNews, now: float) -> None:
        """Take what the reply to a heartbeat or a `join` says about links."""
        self.reach.on_reply_ages(news.reached, now)
        if self.context.member(peer) is not None:
            self.links.on_report(peer, news.unreached)
            if news.stopping:
                self.context.stops.setdefault(peer, now)

    def on_ignored(self, incarnation: str, now: float) -> None:
        """Note a message of a shunned member. It keeps that member's report fresh, but does not end its silence."""
        self._ignored_at[incarnation] = now

    def heard_members(self, now: float) -> dict[Member, float]:
        """Return the other members whose reports are fresh, and when each has last spoken."""
        config = self.context.config
        longest = config.call_timeout + 2 * config.ping_interval  # between two heartbeats whose replies are lost
        heard = {}
        for member in self.context.others():
            peer = member.component
            spoken_at = max(now - self._silence(peer, now), self._ignored_at.get(peer, -FOREVER))
            if peer in self._listens and now - spoken_at <= longest:
                heard[member] = spoken_at
        return heard

    def overdue(self, now: float) -> list[Member]:
        """Return the members that have renewed no lease for several timeouts."""
        limit = now - UNREACHED_TIMEOUTS * self.context.reply_time
        late = [peer for peer, since in self._listens.items() if max(since, self._renewed_at.get(peer, since)) < limit]
        return [member for member in self.context.others() if member.component in late]

    def unsuspected(self, now: float) -> list[Member]:
        """Return the other members that are neither dead nor silent."""
        timeout = self.context.config.ping_timeout
        living = (member for member in self.context.others() if member.component not in self.gone)
        return [member for member in living if self._silence(member.component, now) <= timeout]

    def _is_replaced(self, member: Member) -> bool:
        """Return True if a member is dead although its address answers, as it does after a restart."""
        return member.component in self.gone and member.url not in self.reach.unreached

    def _review_links(self, now: float) -> None:
        heard = {member: at for member, at in self.heard_members(now).items() if not self._is_replaced(member)}
        if self._hub is None or not self.follows:
            self.links.review(heard, self._hub, now)
        elif self._halted:  # the hub is leaving, and only this node has all reports
            self.links.review(heard, self.context.me, now)
        elif self._hub not in heard:  # without their hub, all listen to all
            self.links.review(heard, None, now)
        elif self._is_hub_waiting(now) and self._hub.url in self.reach.unreached:  # no `flush` can halt it
            self.links.review(heard, self.context.me, now)
        elif self.links.needs_earlier_voters:  # the hub's own report may show that it has to leave
            self.links.review(dict.fromkeys(self.unsuspected(now), heard[self._hub]), self._hub, now)
        else:
            self.links.review({}, self._hub, now)

        if self.context.incarnation in self.context.cut_off and self.context.serving:
            self.state.sender.hasten(self.state.log.have)  # the leader may be unable to fetch them

    # --- time, and views ------------------------------------------------------------------------

    def look_at_clock(self, now: float) -> float:
        """Return for how many seconds this node was not running, 0 if it was; called with every tick."""
        passed = now - self._ticked if self._ticked is not None else 0.0
        self._ticked = now
        if passed <= STALL:
            return 0.0
        self._doubt_myself(now)
        return passed

    def tick(self, now: float) -> None:
        """Send the heartbeats that are due."""
        if self.follows:
            self._look_for_hub(now)
        if not self.links.is_idle:
            self._review_links(now)
        # Only a heartbeat can show that a refusal was no death.
        for incarnation in (*self._listens, *self.gone, *self._in_doubt(now)):
            member = self.context.member(incarnation)
            if member is not None and now - self._beat.get(incarnation, -FOREVER) >= self.context.config.ping_interval:
                self._heartbeat(member, now)

    def _in_doubt(self, now: float) -> list[str]:
        """Return the members of a large view that get heartbeats although this node does not judge their silence.

        One that has failed a request is asked until it answers, so that separate failures do not add up to an outage.
        """
        if not self.follows:
            return []
        if self._is_hub_waiting(now):
            return [member.component for member in self.context.others()]
        if failing := self.reach.failing:
            return [member.component for member in self.context.others() if member.url in failing]
        return []

    def _is_hub_waiting(self, now: float, timeouts: int = 1) -> bool:
        """Return True if the hub has asked to stop that many timeouts ago. Its successor may be gone."""
        if self._hub is None or not self.follows:
            return False
        return now - self.context.stops.get(self._hub.component, now) > timeouts * self.context.config.ping_timeout

    def next_due(self, now: float) -> float:
        """Return when a heartbeat is next due, a silent member becomes a suspect, or the lease ends."""
        if self.gone:
            return now
        times = [self.lease_until()]
        for peer in self._listens:
            times.append(self._beat.get(peer, -FOREVER) + self.context.config.ping_interval)
            times.append(now + self._doubt_after - self._silence(peer, now))
        return min(times)

    def _look_for_hub(self, now: float) -> None:
        """Without its hub, listen to all from now on. The first heartbeats wait: a new view may be near."""
        assert self._hub is not None
        hub = self._hub.component
        if len(self._listens) == 1 and (self.is_gone(hub, now) or self._silence(hub, now) > self._doubt_after):
            for member in self.context.others():
                if member.component != hub:
                    self._listens[member.component] = self._beat[member.component] = now

    def listen_to_all(self, peer: str, now: float) -> None:
        """Listen to all if `peer`, which has stopped the view for a change that this node leads, is the hub.

        A hub that leaves no longer notices which members are silent; its last grants are older than a silence that
        counts from now on.
        """
        if self.follows and self.is_hub(peer) and not self._halted:
            self._halted = True
            self._listens.update({m.component: now for m in self.context.others() if m.component not in self._listens})

    def wait_for(self, components: Iterable[str], now: float) -> None:
        """Send heartbeats to the members among these that get none anyway, when a message from them takes long."""
        interval = self.context.config.ping_interval
        others = [c for c in components if c not in self._listens and c != self.context.incarnation]
        self._awaited = {c: self._awaited.get(c, now) for c in others}
        for incarnation, since in self._awaited.items():
            member = self.context.member(incarnation)
            if member is not None and now - max(since, self._beat.get(incarnation, -FOREVER)) >= interval:
                self._heartbeat(member, now)

    def _doubt_myself(self, now: float) -> None:
        self._agreed = -FOREVER
        self.reach.on_pause(now)
        self.links.on_pause(now)
        for member in self.context.others():
            self.heard[member.component] = now
        self._suspicions.clear()
        self._witness.clear()
        self._beating.clear()

    def enter(self, agreed: float | None, now: float) -> None:
        """A view begins: nothing is known of its members except that they exist.

        `agreed`: when this node last answered its leader, or began to lead the change. No member can have removed it
        for its silence before a time-out after that; this node may enter the view much later, if it was paused.
        """
        view = self.context.view
        assert view is not None
        self._agreed = agreed if agreed is not None else -FOREVER
        self.gone = {
            incarnation: since for incarnation, since in self.gone.items() if view.member(incarnation) is not None
        }
        self._found_dead_at = {peer: at for peer, at in self._found_dead_at.items() if peer in self.gone}
        self.heard = {m.component: now for m in view.members}
        self._clear()
        self._hub = view.members[0] if len(view.members) > self.context.config.all_to_all else None
        asked = (self._hub,) if self._hub is not None and self.follows else self.context.others()
        self._listens = {member.component: now for member in asked}

    def forget(self) -> None:
        """Begin again as a new incarnation, in no view."""
        self.gone.clear()
        self._found_dead_at.clear()
        self.links.forget()
        self._clear()

    def _clear(self) -> None:
        self._hub = None
        self._halted = False
        self._granted = -FOREVER
        self._everywhere = NOTHING
        for table in (self._listens, self._witness, self._awaited, self._lease, self._beat, self._beating):
            table.clear()
        self._ignored_at.clear()
        self._renewed_at.clear()
        self._suspicions.clear()
