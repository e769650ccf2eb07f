"""Snapshots: atomic copies of a replica's state for joining nodes, split into parts that each fit in one message."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from attrs import define, field

from dida.base.timestamps import Timestamp
from dida.protocols.replication.records import Record
from dida.protocols.replication.views import Counts
from dida.storage.replication.base.batches import batches
from dida.storage.replication.records.changes import Recent
from dida.storage.replication.records.executed import ReplyCache, bytes_of_dumped
from dida.storage.replication.records.hold_back import HoldBackQueue
from dida.storage.replication.records.log import Place, bytes_of
from dida.storage.replication.records.store import Entry, Store
from dida.storage.replication.records.stream_ends import StreamEnds
from dida.storage.replication.state.replica_state import ReplicaState

NOT_STORED = ("before_heartbeats", "certain", "last_ids")
"""The fields of a snapshot's last part that the receiver does not write to disk."""


def parts_of(state: ReplicaState, now: float, changed: Iterable[str] | None = None) -> Iterator[dict[str, Any]]:
    """Take a snapshot now, and return an iterator that builds its parts lazily.

    `changed` limits the records to these keys, because the receiver has the others on its disk. None includes all
    records.
    """
    dropped: Iterator[dict[str, Any]] = iter(())
    if changed is not None:
        changed = sorted(changed)
        dropped = iter([{"changed": some} for some in batches(changed, len)] or [{"changed": []}])
    held = [state.held.records[place] for place in sorted(state.held.records)]
    end = {
        "value_ts": state.value_ts,
        "have": state.log.have,
        "cuts": dict(state.stream_ends.final_counts),
        "before_heartbeats": dict(state.stream_ends.before_heartbeats),
        "certain": dict(state.stream_ends.certain),
        "last_ids": dict(state.stream_ends.last_ids),
        "deleted": state.tombstones.highest_deleted,
        "deleted_row": state.tombstones.highest_deleted_row,
        "transactions": state.transactions,
    }
    if state.tombstones.version_floor:
        end["version_floor"] = state.tombstones.version_floor
    return chain(
        dropped,
        ({"records": some} for some in batches(state.store.dump(changed), _bytes_of_versions)),
        ({"executed": some} for some in batches(state.executed.dump(now), _bytes_of_answers)),
        ({"expired": some} for some in batches(state.executed.expired_sessions, len)),
        ({"held": some} for some in batches(held, bytes_of)),
        (end,),
    )


@define
class Snapshot:
    """The snapshot of another replica as it comes in, part by part."""

    store: Store
    executed: ReplyCache
    held: dict[Place, Record] = field(factory=dict)
    stream_ends: StreamEnds = field(factory=StreamEnds)
    value_ts: Timestamp = field(factory=dict)
    have: Timestamp = field(factory=dict)
    changed: set[str] | None = None
    """The keys whose records this snapshot replaces, or None if it replaces all records."""
    highest_deleted: int = 0
    highest_deleted_row: int = 0
    transactions: bool = False
    version_floor: int = 0

    @classmethod
    def for_state(cls, state: ReplicaState) -> Snapshot:
        """Return an empty snapshot with the limits of `state`."""
        return cls(Store(state.store.max_versions), ReplyCache(state.executed.ttl))

    def take(self, part: Mapping[str, Any], held: Iterable[Record], now: float) -> None:
        """Add the next part to the snapshot. `held` are the decoded records of the part's `held` field."""
        if "changed" in part:
            self.changed = (self.changed or set()).union(part["changed"])
        self.store.load(part.get("records", []))
        self.executed.load(part.get("executed", []), part.get("expired", []), now)
        self.held.update({(record.stream, record.seq): record for record in held})
        if "have" in part:
            self.value_ts, self.have = dict(part["value_ts"]), dict(part["have"])
            self.stream_ends = StreamEnds(
                final_counts=dict(part["cuts"]),
                before_heartbeats=dict(part.get("before_heartbeats", {})),
                certain=dict(part.get("certain", {})),
                last_ids=dict(part.get("last_ids", {})),
            )
            self.highest_deleted = part.get("deleted", 0)
            self.highest_deleted_row = part.get("deleted_row", 0)
            self.transactions = part.get("transactions", False)
            self.version_floor = part.get("version_floor", 0)

    @property
    def counts(self) -> Counts:
        return self.stream_ends.counts(self.have)

    def lacks(self, state: ReplicaState) -> Iterator[dict[str, str | None]]:
        """Yield the record versions in `state` that are missing from this snapshot's store.

        Old, superseded versions are included. So are versions that the snapshot contains but has not applied yet. If
        the snapshot has only the `changed` keys, the stored versions of other keys are skipped.
        """
        keys = state.store if self.changed is None else sorted(self.changed)
        stored = ((key, entry) for key in keys for entry in reversed(state.store.versions(key)))
        unapplied = (*state.held.records.values(), *(each.record for each in state.prepared.by_key.values()))
        held = ((w.key, Entry(w.number, r.replica, w.value, r.id, None)) for r in unapplied for w in r.writes)
        last, there = None, set()
        for key, mine in chain(stored, held):
            if key != last:
                last, there = key, {(each.number, each.replica, each.value) for each in self.store.versions(key)}
            if (mine.number, mine.replica, mine.value) not in there:
                yield {"key": key, "version": str(mine.version), "value": mine.value}

    def install(self, state: ReplicaState, now: float) -> None:
        """Replace whatever is in `state` by this snapshot, which is complete."""
        if self.changed is None:
            state.store = self.store
        else:
            for key in self.changed:
                state.store.remove(key)
            state.store.load(list(self.store.dump()))
        state.forget_dependencies()
        state.executed = self.executed
        state.held = HoldBackQueue()
        state.held.add(self.held.values())
        state.away.clear()
        state.value_ts = self.value_ts
        state.stream_ends = self.stream_ends
        state.tombstones.skip_numbers(self.highest_deleted, self.highest_deleted_row, self.version_floor)
        state.recent = Recent.beginning_at(self.value_ts, self.stream_ends.final_counts)
        state.transactions = self.transactions
        state.prepared.replace_all(())
        state.log.restart(self.have)
        state.apply_held(now)

    def install_beside(self, state: ReplicaState, now: float) -> ReplicaState:
        """Return a new state with this snapshot installed. `state` retains its record versions.

        If the snapshot has only the changed keys, the two states share `Entry` objects, whose `ts` is cleared.
        """
        new = ReplicaState(state.context, self.store, self.executed)
        if self.changed is not None:
            new.store = state.store.copy()
            new.tombstones = state.tombstones.copy()  # these records lack what was collected here, not at the giver
            new.unsettled = dict(state.unsettled)
        self.install(new, now)
        return new


def _bytes_of_versions(item: list[Any]) -> int:
    return len(item[0]) + sum(60 + len(entry[2] or "") for entry in item[1])


def _bytes_of_answers(item: list[Any]) -> int:
    return len(item[0]) + sum(map(bytes_of_dumped, item[4]))
