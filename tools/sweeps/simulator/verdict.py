"""The checks of a simulated storage: invariants during the simulation, and the guarantees at its end."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import msgspec

from dida.base.timestamps import covers
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.streams import commit_stream, incarnation_of, is_commit
from dida.storage.replication.records.executed import reply_words, whole
from dida.storage.replication.records.store import Store
from dida.storage.replication.replica import Replica
from dida.storage.replication.state.replica_state import ReplicaState, with_found
from tools.sweeps.simulator import checkers
from tools.sweeps.simulator.clients import INITIAL, Clients, is_deleted_now_and_then
from tools.sweeps.simulator.history import LOST, OK, Event, Shown, by_key
from tools.sweeps.simulator.network import Cluster, digest
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.plan import Plan

LOOKING = 1.0
"""The seconds within which a newly started node is assumed to have contacted all others."""


def invariants(cluster: Cluster, node: Node, refused: Collection[str] = ()) -> None:
    """Raise AssertionError if a node violates one of the replication invariants.

    `refused` has the URLs of nodes to which connections were refused. Their peers may consider them dead, and start a
    new view before their leases expire.
    """
    if cluster.cut or cluster.links.is_any_broken:
        cluster.cut_at = cluster.now
    replica = node.replica
    if replica is None or replica.context.view is None or replica.ended:
        return

    servers = replica.context.view.servers
    assert servers is None or node.name in servers.names, f"{node.name} is a member, though it is not in {servers}"
    state = replica.state
    have = state.log.have
    assert covers(have, state.value_ts), f"{node.name} shows what it does not have"
    assert state.held.records or covers(state.value_ts, have), (
        f"{node.name} holds nothing back, and has not applied all"
    )
    for record in state.held.records.values():
        assert not covers(state.value_ts, record.ts), f"{node.name} says that {record} is applied"
    assert (
        sum(not waiting.passed_on for waiting in replica.requests.parked.requests.values())
        <= replica.config.max_waiting
    ), f"{node.name}: {len(replica.requests.parked)} requests wait"
    if replica.context.leaves and replica.membership.leads:
        stay = [n.name for n in cluster.nodes.values() if _stays_with(n, node)]
        away = cluster.now - cluster.cut_at <= replica.config.ping_timeout  # it may not have heard of them again yet
        assert away or not stay, f"{node.name} leads a change, though it leaves, and {stay} stay"

    promised = replica.membership.promise.ballot
    assert promised >= node.promised, f"{node.name} follows {promised}, and has promised to follow {node.promised}"
    node.promised = promised

    store = state.store
    if node.shown != state.value_ts:  # else the store has no other versions than before
        node.shown = dict(state.value_ts)
        for key in store:
            versions = store.versions(key)
            if len(versions) >= store.max_versions:
                oldest, floor = versions[-1].version, node.floors.get(key)
                assert floor is None or oldest >= floor, f"{node.name}: {key} {oldest} is back, which was discarded"
                node.floors[key] = oldest

    for key, prepared in state.prepared.by_key.items():
        newest = state.newest_logged((key,)).get(key)
        assert newest is None or (prepared.base is not None and newest <= prepared.base), (
            f"{node.name} has prepared {prepared}, though it has {newest}"
        )
        logged = state.newest_logged(prepared.record.keys)
        for row in prepared.record.rows:
            assert row.key not in logged or not row.is_outdated_by(logged[row.key]), (
                f"{node.name} has prepared {row}, though it has {logged[row.key]}"
            )

    may_answer, mine_view = answers(cluster, node), replica.context.view_name
    for other in cluster.nodes.values():
        theirs = other.replica
        if theirs is None or theirs is replica:
            continue
        if state.tombstones.highest_deleted and theirs.context.view_name == mine_view and not theirs.state.held.records:
            gone = [key for key in theirs.state.store if theirs.state.store.current(key) and not store.newest(key)]
            early = gone and covers(state.value_ts, theirs.state.value_ts)
            assert not early, f"{node.name} has collected the tombstone of {gone[0]}, which {other.name} lacks"
        if theirs.context.view_name != replica.context.view_name:
            is_behind = theirs.context.view is not None and theirs.context.view.rank > replica.context.view.rank
            if (node.url if is_behind else other.url) in refused:
                continue
            assert not (may_answer and replica.config.majority and answers(cluster, other)), (
                f"{node.name} and {other.name} may answer, in the views {mine_view} and {theirs.context.view_name}"
            )
            assert not (may_answer and _serves_without(theirs.context, replica.context)), (
                f"{node.name} may answer, though {other.name} serves in view {theirs.context.view_name} without it"
            )
            continue
        if not state.held.records and covers(state.value_ts, theirs.state.value_ts):
            low = _below_tombstone(state, theirs.state.store)
            assert low is None, f"{node.name} would write a version of {low} below the tombstone of {other.name}"
        known = state.table.known.get(theirs.context.incarnation, {})
        assert covers(theirs.state.log.have, known), f"{node.name} believes that {other.name} has {known}"
        for stream, count in have.items():
            lacks = count - theirs.state.log.have.get(stream, 0)
            if lacks <= 0 or not is_commit(stream):
                continue
            ready = [each for each in theirs.state.prepared.by_key.values() if commit_stream(each.home) == stream]
            assert lacks <= len(ready), (
                f"{node.name} has {stream} {count}, {other.name} has {theirs.state.log.have}, and has not prepared it"
            )


def _below_tombstone(state: ReplicaState, other: Store) -> str | None:
    """Return a key whose next write in `state` would be hidden by a tombstone in `other`, or None.

    That happens if the write's version would not be higher than the tombstone's.
    """
    for key in other if other.deleted else other.ledger_tombstones:
        theirs, mine = other.versions(key)[0], state.store.newest(key)
        if theirs.value is not None or (mine is not None and mine.number >= theirs.number):
            continue
        if state.tombstones.next_number(state.store, key, mine.version if mine else None) <= theirs.number:
            return key
    return None


def goes_on(cluster: Cluster, node: Node) -> None:
    """Raise AssertionError if a node serves in a view that is neither a descendant nor an ancestor of the last one.

    The last view is the latest that was seen serving. In majority mode, this rule always applies. Otherwise it applies
    only if a node that has the last view on disk has been running for `LOOKING` seconds.
    """
    last, replica = cluster.served, node.replica
    view = replica.context.view if replica is not None else None
    if replica is None or view is None or (last is not None and last.name == view.name):
        return
    if not answers(cluster, node) or not node.has_entered(view.name):
        return
    if last is not None:
        if _continues(cluster, last.name, view.name):
            return
        having = [n for n in cluster.nodes.values() if n.replica is not None and n.has_entered(last.name)]
        there = [n.name for n in having if cluster.now - n.since > LOOKING]
        assert _continues(cluster, view.name, last.name) or not (there or replica.config.majority), (
            f"{node.name} may answer in view {view.name}, which does not go on from {last.name}; {there} had that"
        )
    cluster.served = view


def check_note(cluster: Cluster, replica: Replica) -> None:
    """Check that a stopped node has all updates with which the next view began.

    This applies only if the node has recorded that view as its successor. A node that was removed during its shutdown
    is exempt, since its record only says that its state is older.
    """
    leaving = replica.membership.leaving
    noted = leaving.successor
    if replica.context.disk is None or noted is None or noted.name not in leaving.next_views:
        return
    there = [n.replica.context for n in cluster.nodes.values() if n.replica is not None]
    for context in there:
        if context.view_name == noted.name:
            have = with_found(replica.state.log.have, noted.found)
            assert covers(have, context.base), f"{replica.context.me.id} notes {noted.name}, and lacks a part of it"


def _continues(cluster: Cluster, view: str, before: str) -> bool:
    """Return True if `view` is `before` or descends from it."""
    while view and view != before:
        view = cluster.views.get(view, "")
    return view == before


def _stays_with(other: Node, node: Node) -> bool:
    """Return True if `other` is running in the same view as `node` and is not leaving, and neither was ever paused."""
    mine, theirs = node.replica, other.replica
    if mine is None or theirs is None or other is node or other.paused or other.pauses or node.pauses:
        return False
    return theirs.context.view_name == mine.context.view_name and not theirs.context.leaves


def answers(cluster: Cluster, node: Node) -> bool:
    """Return True if the node would answer a client now."""
    replica = node.replica
    return replica is not None and replica.context.serving and cluster.time(node) < replica.detection.lease.until()


def _serves_without(other: ReplicaContext, mine: ReplicaContext) -> bool:
    """Return True if the replica `other` serves in a newer view that excludes the replica `mine`.

    `other` must also be a member of the view that `mine` is still in.
    """
    ours, theirs = mine.view, other.view
    if ours is None or theirs is None or not other.serving or mine.member(other.incarnation) is None:
        return False
    return theirs.rank > ours.rank and theirs.member(mine.incarnation) is None


def quiet(replica: Replica) -> dict[str, int]:
    """Return the counts of a replica's pending work, by kind. The dict is empty if the replica is idle."""
    found = {
        "held": len(replica.state.held.records),
        "not applied": not covers(replica.state.value_ts, replica.state.log.have),
        "log": replica.state.log.size,
        "prepared": len(replica.state.prepared.by_key),
        "checked keys": len(replica.state.checked),
        "ledger tombstones": len(replica.state.store.ledger_tombstones),
        "locks": len(replica.locks.keys),
        "transactions": replica.commit.open,
        "waiting": replica.requests.in_hand,
        "timestamps of the dead": sum(
            replica.context.member(incarnation_of(stream)) is None for stream in replica.state.value_ts
        ),
    }
    return {what: count for what, count in found.items() if count}


class Verdict:
    """The final checks of a simulation, on the replicas' state and the clients' history."""

    def __init__(self, cluster: Cluster, plan: Plan, clients: Clients) -> None:
        self.cluster = cluster
        self.plan = plan
        self.clients = clients
        self.wrong: list[str] = []

    def judge(self) -> list[str]:
        """Return a message for each violation in the replicas' state or, if there is none, in the clients' history."""
        if self.judge_replicas():
            return self.wrong
        replica = next(node.replica for node in self.cluster.nodes.values() if node.replica is not None)
        self._judge_history(self._stored(replica))
        if not self.plan.forks:
            self._judge_deletions()
        return self.wrong

    def _judge_deletions(self) -> None:
        """Check the keys whose records are deleted and created again."""
        for key, events in by_key(self.clients.history).items():
            if is_deleted_now_and_then(key):
                problem = checkers.linearizable(checkers.beginning(events), None)
                self.wrong += [f"{key}: {problem}"] if problem is not None else []
                self.wrong += checkers.one_update(events)
                self.wrong += checkers.forward(events)

    def judge_replicas(self) -> list[str]:
        """Return a message for each replica that still has pending work, and for differences between the replicas."""
        nodes = list(self.cluster.nodes.values())
        replicas = [node.replica for node in nodes if node.replica is not None]
        for node in nodes:
            if node.replica is not None and (left := quiet(node.replica)):
                self.wrong.append(f"{node.name} is not quiet: {left}")
        digests = [digest(replica) for replica in replicas]
        if len(set(digests)) != 1:
            self.wrong.append("the replicas differ: " + "; ".join(_difference(digests)))
            return self.wrong
        self._judge_ids(replicas)
        return self.wrong

    def _judge_ids(self, replicas: list[Replica]) -> None:
        """Check that all replicas have cached the same replies to successful updates, apart from expired replies.

        Every replica must also know each expired client session. A session is exempt if its updates were lost, or may
        have been discarded in a partition. Only its refusals then remain, and a node that is loading a snapshot does
        not receive refusals (docs/reference/guarantees.md, what can be lost).
        """
        first, *others = [replica.state.executed for replica in replicas]
        for one, another in [*((first, other) for other in others), *((other, first) for other in others)]:
            for session, _, _, _, answers in one.dump(0.0):
                for number, is_ok, words, *_ in answers:
                    id = whole(session, number)
                    known = another.answer(id)
                    if is_ok and not another.expired(id) and (known is None or list(reply_words(known)) != words):
                        self.wrong.append(f"{id} was answered {words} by one replica, another knows {known}")
            for session in one.expired_sessions:
                if (
                    not self.plan.forks
                    and not another.knows(session)
                    and self._has_surviving_change(session, replicas[0])
                ):
                    self.wrong.append(f"{session} has expired at one replica, another does not know it")

    def _has_surviving_change(self, session: str, replica: Replica) -> bool:
        """Return True if an acknowledged change of a session has certainly survived. Losses are judged separately."""
        lost, unclear = self._lost(self._stored(replica))
        return any(event.shown not in lost | unclear for event in self.clients.writers.get(session, ()))

    def _stored(self, replica: Replica) -> checkers.Stored:
        store = replica.state.store
        keys = [key for key in self.clients.keys if store.current(key) is not None and not is_deleted_now_and_then(key)]
        return {key: [(e.version, e.value) for e in store.versions(key) if e.value is not None] for key in keys}

    def _judge_history(self, stored: checkers.Stored) -> None:
        plan = self.plan
        # A reported loss counts for the whole session, whichever key the request was for.
        history = [e for e in self.clients.history if not is_deleted_now_and_then(e.key) or e.outcome == LOST]
        lost, unclear = self._lost(stored)
        self.wrong += checkers.once(stored)
        self.wrong += checkers.nobody(history, stored, plan.forks)
        self.wrong += checkers.predecessors(history, stored)
        fragile = lost | unclear | checkers.written_again(history)
        self.wrong += checkers.sessions(history, fragile, self.cluster.views if plan.forks else None)
        self._judge_last_copies(lost)
        if plan.forks:
            self._judge_discarded(lost)
            self.wrong += self.clients.witness.undisputed.judge(lost)
            return
        self.wrong += checkers.one_value(history, lost | unclear)
        self.wrong += checkers.real_time([e for e in history if not self._may_have_been_away(e)], lost | unclear)
        replacing = {(e.key, e.value) for e in history if e.verb == "updateif"}
        for event in history:
            shown = event.shown
            if shown is not None and shown in lost and (event.ordered or (shown.key, shown.value) in replacing):
                self.wrong.append(f"shown, and gone: {event}")
            elif shown in lost and event.outcome == OK and event.changes and plan.only_blackouts:
                self.wrong.append(f"confirmed, and gone with all nodes: {event}")
            elif event.outcome == LOST and plan.only_blackouts:
                self.wrong.append(f"reported as lost, where nothing is: {event}")
        for shown, holders in self.clients.witness.holders.items():
            if shown in lost and holders is not None and (alive := [c for c in holders if c not in self.cluster.ended]):
                self.wrong.append(f"lost, though {' '.join(alive)} had it: {shown}")
        for key, events in by_key(history).items():
            if key.startswith("cas"):
                initial = f"{INITIAL}-{key}"
                ours = [e for e in events if e.session != "prepare"]
                self.wrong += [f"{key}: {what}" for what in checkers.chain(ours, initial)]
                problem = checkers.linearizable(checkers.beginning(ours), initial)
                if problem is not None:
                    self.wrong.append(f"{key}: {problem}")

    def _may_have_been_away(self, event: Event) -> bool:
        """Return True for a plain write that the group may have lacked for a while, although it has it in the end.

        A write is lost if its holders crash. After a forced start under `available`, a returning holder counts as
        another side, whose state the group takes unless it has updates of its own.
        """
        if self.plan.majority or not self.cluster.has_forced_start or event.verb != "write" or event.shown is None:
            return False
        holders = self.clients.witness.holders.get(event.shown)
        return holders is not None and all(each in self.cluster.ended for each in holders)

    def _lost(self, stored: checkers.Stored) -> tuple[set[Shown], set[Shown]]:
        """Return two sets of versions that clients saw, but that the storage no longer has.

        The versions in the first set are certainly lost. Those in the second may instead have been evicted by newer
        versions.
        """
        lost, unclear = set(), set()
        written = {(e.key, e.value) for e in self.clients.history if e.verb == "write" and e.session != "prepare"}
        for event in self.clients.history:
            shown = event.shown
            if shown is None or is_deleted_now_and_then(event.key):
                continue
            kept = stored.get(shown.key, [])
            if (shown.version, shown.value) in kept:
                continue
            pushed_out = len(kept) >= self.plan.max_versions and shown.version < kept[-1][0]
            holders = self.clients.witness.holders.get(shown)
            if not pushed_out:
                lost.add(shown)
            elif holders and all(c in self.cluster.ended for c in holders):
                unclear.add(shown)
            elif holders is None and (shown.key, shown.value) in written and self.cluster.ended:
                unclear.add(shown)  # read before its writer had a reply: who had it is not known
        return lost, unclear

    def _judge_last_copies(self, lost: set[Shown]) -> None:
        """Check that every lost acknowledged update was saved to a file, or disappeared with its last holder."""
        copies = self.cluster.last_copies
        for event in self.clients.history:
            shown = event.shown
            is_gone = event.changes and event.outcome == OK and shown in lost
            if shown is not None and is_gone and not copies.accounts_for((shown.key, shown.value), shown.version):
                self.wrong.append(f"its last copy was destroyed: {event}")

    def _judge_discarded(self, lost: set[Shown]) -> None:
        """Check that the nodes, running or exited, have reported the acknowledged updates that they discarded.

        The check is skipped if a restart could explain the loss.
        """
        has_restarts = any(node.epoch > 1 for node in self.cluster.nodes.values())
        if has_restarts and (self.cluster.has_crashed or not self.plan.strand):
            return  # a crash may take updates with it
        reported = self.cluster.discarded
        reported += sum(
            n.replica.membership.losses.discarded for n in self.cluster.nodes.values() if n.replica is not None
        )
        gone = {e.shown for e in self.clients.history if e.changes and e.outcome == OK and e.shown in lost}
        if len(gone) > reported:
            self.wrong.append(f"{len(gone)} acknowledged updates are gone, {reported} are reported as discarded")
        statuses = (n.replica.status(self.cluster.time(n)) for n in self.cluster.nodes.values() if n.replica)
        if gone and not any(status.get("problems") for status in statuses):
            self.wrong.append(f"{len(gone)} acknowledged updates are gone, and no status reports a problem")


def _difference(digests: list[bytes]) -> list[str]:
    """Return a line for each key on which the replicas differ, showing up to three versions from each replica."""
    stores: list[dict[str, Any]] = [msgspec.json.decode(each) for each in digests]
    keys = sorted({key for store in stores for key in store})
    return [
        f"{key}: {' | '.join(str(store.get(key, [])[:3]) for store in stores)}"
        for key in keys
        if any(store.get(key) != stores[0].get(key) for store in stores)
    ]
