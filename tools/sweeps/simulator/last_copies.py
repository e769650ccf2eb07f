"""The check that no storage node destroys the last copy of an acknowledged update.

An update that is no longer served must be in a file that a node has saved, or must have ended with its last holder:
a process without a disk, or a disk that was lost or not synced.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from attrs import Factory, define

from dida.base.versions import Version
from dida.protocols.replication.records import Record
from dida.protocols.replication.views import Member
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Entry, Held, Logged
from dida.storage.replication.base.outputs import Discarded, GivenUp
from dida.storage.replication.state.recovery import replay
from dida.storage.replication.state.replica_state import ReplicaState
from tools.sweeps.simulator.node import Node

Update = tuple[str, str | None]
"""A stored key and its value, which is None for a deletion."""


@define
class LastCopies:
    """Tracks the legitimate reasons why an update may be missing from a cluster.

    A node may have saved the update to a file. Or its last copy was lost with a process or a disk.
    """

    config: Config
    nodes: tuple[Node, ...]
    in_backups: set[Update] = Factory(set)
    in_orphans: set[Update] = Factory(set)
    _ended: set[Update] = Factory(set)
    _replaced_below: dict[str, Version] = Factory(dict)
    """For each key, the version below which updates may be missing because of `max_versions`.

    A copy that was saved or lost had already evicted those older versions.
    """

    def on_saved(self, output: Discarded | GivenUp) -> None:
        """Record the updates that a node saves to a backup or orphan file before it drops them."""
        if isinstance(output, Discarded):
            self.in_backups.update(updates_of(output.state))
            self._note_replaced(output.state)
            return

        versions: dict[str, list[Version]] = {}
        for each in output.versions:
            key = str(each["key"])
            self.in_orphans.add((key, each["value"]))
            versions.setdefault(key, []).append(Version.parse(str(each["version"])))
        for key, found in versions.items():
            self._note_oldest(key, found)

    def on_ending(self, node: Node) -> None:
        """Record the updates that exist only in the memory of a diskless node whose process is about to exit."""
        assert node.replica is not None
        if node.replica.context.disk is not None:
            return
        for state in self._states_of(node):
            # Another side may have prepared the same request as another version, which is no copy of this one.
            only_here = set(_versions_of(state))
            for other in self.nodes:
                if other is not node and only_here:
                    only_here.difference_update(*map(_versions_of, self._states_of(other)))
            self._ended.update(update for update, _ in only_here)
            if only_here:
                self._note_replaced(state)

    def accounts_for(self, update: Update, version: Version | None = None) -> bool:
        """Return True if there is a legitimate reason why an update is missing.

        It may have been saved to a file, or evicted by newer versions. It may have ended with the last process that had
        it. It also counts if any node has lost it from its disk.
        """
        if update in self.in_backups or update in self.in_orphans or update in self._ended:
            return True
        if version is not None and version < self._replaced_below.get(update[0], version):
            return True
        return any(update in _updates_in(_records_of(node.forgotten)) for node in self.nodes)

    def _states_of(self, node: Node) -> list[ReplicaState]:
        """Return a list with the node's state from memory or disk, or an empty list if it has none.

        A snapshot that the node is loading counts only after the node has joined a view.
        """
        replica = node.replica
        if replica is None:
            return [replay(node.disk, self.config, Member("", 0, "", ""), 0.0).state] if node.disk else []
        if replica.context.view is not None:
            return [replica.state]
        return [replica.joining.recovered.state] if replica.joining.recovered is not None else []

    def _note_replaced(self, state: ReplicaState) -> None:
        for key in state.store:
            self._note_oldest(key, [entry.version for entry in state.store.versions(key)])

    def _note_oldest(self, key: str, versions: list[Version]) -> None:
        if len(versions) >= self.config.max_versions:
            oldest = min(versions)
            self._replaced_below[key] = max(oldest, self._replaced_below.get(key, oldest))


def updates_of(state: ReplicaState) -> Iterator[Update]:
    """Yield every update that a state has, including those that are held back or only prepared."""
    return (update for update, _ in _versions_of(state))


def _versions_of(state: ReplicaState) -> Iterator[tuple[Update, Version]]:
    for key in state.store:
        for entry in state.store.versions(key):
            yield (key, entry.value), entry.version
    prepared = (each.record for each in state.prepared.by_key.values())
    for record in (*state.held.records.values(), *prepared):
        for write in record.writes:
            yield (write.key, write.value), Version(write.number, record.replica)


def _updates_in(records: Iterable[Record]) -> Iterator[Update]:
    return ((write.key, write.value) for record in records for write in record.writes)


def _records_of(entries: Iterable[Entry]) -> Iterator[Record]:
    for entry in entries:
        if isinstance(entry, Logged):
            yield from entry.records
        elif isinstance(entry, Held):
            yield entry.prepared.record
