"""Checks storage replies as they leave their node, against the state of all replicas at that moment."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.protocols.wire.messages import FIRST, Fence
from dida.storage.replication.base.streams import incarnation_of
from dida.storage.replication.state.recovery import replay
from dida.storage.replication.state.replica_state import ReplicaState
from tools.sweeps.simulator.history import Event, Shown
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.plan import Plan
from tools.sweeps.simulator.undisputed import UndisputedCommits


class Witness:
    """Checks single replies against the state of all replicas, and passes each violation to `report`."""

    def __init__(self, cluster: Cluster, plan: Plan, report: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.plan = plan
        self._report = report
        self.holders: dict[Shown, list[str]] = {}
        """For each acknowledged plain write, the incarnations that had it when it was acknowledged, or took it over."""
        self.undisputed = UndisputedCommits(cluster)
        cluster.on_fenced = self.check_fenced

    def check_fenced(self, fence: Fence, node: Node) -> None:
        """Check that a fence which `node` has confirmed is in force.

        Every serving member of the node's view must now reject the run's updates from lower epochs. The check is
        skipped if the storage may discard updates (`Plan.forks`).
        """
        view = node.replica.context.view_name if node.replica is not None else ""
        for other in self.cluster.nodes.values() if not self.plan.forks else ():
            replica = other.replica
            if replica is not None and replica.context.serving and replica.context.view_name == view:
                executed = replica.state.executed
                if (
                    not executed.has_expired(fence.run)
                    and (executed.superseded(f"{fence.run}:0", FIRST) or FIRST) < fence.epoch
                ):
                    self._report(f"{fence.run} is fenced to {fence.epoch}, but {other.name} has not promised that")

    def check_in_force(self, event: Event, node: Node) -> None:
        """Check that the node which answered a plain request was still allowed to answer.

        No other node may be serving in a newer view that excludes this node. The node is exempt if a broken link has
        ever refused connections to it.
        """
        if node.url in self.cluster.links.ever_refused:
            return  # it may have been taken for dead, so the others need not have waited for its lease to end
        mine = node.replica.context.view if node.replica is not None else None
        for other in self.cluster.nodes.values():
            view = other.replica.context.view if other.replica is not None and other.replica.context.serving else None
            if mine is not None and view is not None and view.rank > mine.rank and not view.member(node.incarnation):
                self._report(
                    f"{event}: {node.name} answers, though {other.name} serves in view {view.number} without it"
                )

    def check_held(self, event: Event, value: str, version: Version, node: Node) -> None:
        """Check that a value which a reply gives as the latest is on every serving member.

        The check is skipped if the answering node is not in the newest view.
        """
        newest = self.cluster.newest_view()
        view = node.replica.context.view_name if node.replica is not None else ""
        if newest is None or view != newest.name:
            return  # forwarded from a view that this node does not know yet
        for other in self.cluster.nodes.values():
            replica = other.replica
            if replica is None or not replica.context.serving or replica.context.view_name != view:
                continue
            if not self._has(replica.state, event.key, value, version):
                self._report(f"{event}: showed {value}, but {other.name} lacks it")

    def acknowledged(self, event: Event, value: str, version: Version, node: Node) -> None:
        """Check that an acknowledged update is on as many replicas as its verb and its write concern promise."""
        lacking = []
        holders = self._holders(event.key, value, version)
        view = node.replica.context.view_name if node.replica is not None else ""
        newest = self.cluster.newest_view()
        assert newest is not None
        for other in self.cluster.nodes.values():
            replica = other.replica
            if replica is None or other.incarnation in holders:
                continue
            if replica.context.serving and replica.context.view_name == view == newest.name:
                lacking.append(other.name)
        if event.ordered and lacking and not self.plan.forks:
            self._report(f"{event}: acknowledged, but {' '.join(lacking)} lacks it")
        if event.ordered and self.plan.links and not self.plan.lazy:
            self.undisputed.on_acknowledged(Shown(event.key, version, value))
        died = sum(since >= event.invoked for since in self.cluster.ended.values())  # and may have had it
        if len(holders) + died < self._promised_holders(node) and event.verb == "write":
            self._report(f"{event}: acknowledged, but only {' '.join(holders)} has it")
        if event.everywhere:
            self._check_everywhere(event, value, version, node)
        if event.verb == "write":
            self.holders[Shown(event.key, version, value)] = holders

    def _promised_holders(self, node: Node) -> int:
        """Return on how many replicas a plain write must be when `node` acknowledges it."""
        view = node.replica.context.view if node.replica is not None else None
        if self.plan.write_concern or not self.plan.majority or view is None:
            return self.plan.write_concern or 1
        return len(view.members) // 2 + 1

    def _check_everywhere(self, event: Event, value: str, version: Version, node: Node) -> None:
        """Check that a write with the write concern `all` is on every living member.

        This includes members that have not installed the view yet, since any member may become the only survivor.

        Members that a newer view excludes are exempt in two cases. One is majority mode. The other is when the
        answering node is itself excluded, and only relays the newer view's reply.
        """
        view = node.replica.context.view if node.replica is not None else None
        newest = self.cluster.newest_view()
        if newest is not None and newest.member(node.incarnation) is not None and not self.plan.majority:
            newest = None
        living = {n.incarnation: n.replica for n in self.cluster.nodes.values() if n.replica is not None}
        for member in view.members if view is not None else ():
            replica = living.get(member.incarnation)
            if newest is not None and newest.member(member.incarnation) is None:
                continue
            if replica is not None and not self._has(replica.state, event.key, value, version):
                self._report(f"{event}: acknowledged as held by all, but {member.id} lacks it")

    def _holders(self, key: str, value: str, version: Version) -> list[str]:
        """Return the ids of the replica processes that are in a view and have this version of the key.

        A replica also counts if newer versions have replaced this one.
        """
        replicas = [node.replica for node in self.cluster.nodes.values() if node.replica is not None]
        return [
            replica.context.incarnation
            for replica in replicas
            if replica.context.view is not None and self._has(replica.state, key, value, version)
        ]

    def _has(self, state: ReplicaState, key: str, value: str, version: Version) -> bool:
        """Return True if a replica has the value, or has had it.

        The value may since have been evicted by newer versions, or removed by a deletion.
        """
        kept = state.store.versions(key)
        pushed_out = version < kept[-1].version if kept else self.plan.deletes  # the tombstone is collected, too
        full = pushed_out and (self.plan.deletes or len(kept) >= self.plan.max_versions)
        return full or _has_unapplied(state, value) or any(entry.value == value for entry in kept)

    def left(self, node: Node, kept: bool) -> None:
        """Check that a node which is shutting down takes no acknowledged write with it.

        The check applies only if `kept` is true, which means that the node claims to have handed over its state.
        """
        if not kept:
            return
        stopped = cache(partial(self._states_on_disk, node))
        for shown, holders in self.holders.items():
            if node.incarnation not in holders:
                continue
            others = [c for c in self._holders(shown.key, shown.value, shown.version) if c != node.incarnation]
            if others:
                self.holders[shown] = sorted({*holders, *others} - {node.incarnation})
            elif any(self._has(state, shown.key, shown.value, shown.version) for state in stopped()):
                continue  # when all shut down, the node that took its state over may end first, with it on its disk
            elif node.incarnation in self._holders(shown.key, shown.value, shown.version):
                self._report(f"{node.name} left in order, and took with it {shown}")

    def _states_on_disk(self, node: Node) -> list[ReplicaState]:
        """Return the states that the stopped nodes would recover from their disks. `node` supplies the config."""
        assert node.replica is not None
        config, me = node.replica.config, node.replica.context.me
        stopped = [other for other in self.cluster.nodes.values() if other.replica is None and other.disk]
        return [replay(other.disk, config, me, self.cluster.time(other)).state for other in stopped]

    def check_loss(self, event: Event, lost: Timestamp) -> None:
        """Check that the updates which a reply reports as lost really are lost.

        The check is skipped if the storage may discard updates (`Plan.forks`).
        """
        newest = self.cluster.newest_view()
        if self.plan.forks or newest is None:
            return
        for stream, count in lost.items():
            if newest.member(incarnation_of(stream)) is not None:
                self._report(f"{event}: {stream} {count} is reported as lost, but its incarnation is alive")
            for node in self.cluster.nodes.values():
                if node.replica is not None and count <= node.replica.state.stream_ends.final_counts.get(stream, 0):
                    self._report(f"{event}: {stream} {count} is reported as lost, but {node.name} has it")


def _has_unapplied(state: ReplicaState, value: str) -> bool:
    """Return True if a replica has the value in an update that it has not applied yet.

    Such an update is prepared, or waits for its dependencies. It survives just as an applied update does.
    """
    prepared = (each.record for each in state.prepared.by_key.values())
    return any(record.value == value for record in (*state.held.records.values(), *prepared))
