"""The fields of a storage node's state that a checkpoint or a snapshot need not reproduce, each with its reason."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from dida.protocols.wire.messages import Reply
from dida.storage.replication.records.executed import ReplyCache
from dida.storage.replication.records.store import Store, shown
from tools.sweeps.simulator.state_fields import Excuse, Excuses, excuse_all


def _noted_tombstones(store: Store) -> set[str]:
    return {key for key in store.deleted_lately if store.newest(key) and not store.current(key)}


def _visible_versions(store: Store) -> dict[str, list[list[str]]]:
    return {key: shown(store.versions(key)) for key in store if store.current(key)}


def _without_empty_timestamps(replies: Mapping[int, Reply]) -> dict[int, Reply]:
    return {n: replace(reply, object={}) if reply.object == {"after": {}} else reply for n, reply in replies.items()}


def _unexpired_sessions(cache: ReplyCache) -> dict[str, Any]:
    return {name: session for name, session in cache._sessions.items() if name not in cache._expired}


def _revived_sessions(cache: ReplyCache) -> list[Any]:
    return [session for name, session in cache._sessions.items() if name in cache._expired]


_LATE_UPDATE = "a checkpoint does not say who has ended a session, so a late update may leave its reply for a while"

_COMMON_EXCUSES = {
    "ReplicaState.context": Excuse("the replica that uses the state brings its own"),
    **excuse_all(
        "these only tell the running process what to do next",
        *("ReplicaState.changed", "ReplicaState._truncated", "ReplicaState._truncated_bytes"),
    ),
    **excuse_all(
        "the next view resets these, and nothing is served before it",
        *("ReplicaState.table", "ReplicaState.sender", "ReplicaState.fetcher"),
        *("ReplicaState.unsettled", "ReplicaState.checked", "Entry.ts"),
    ),
    "ReplicaState.recent": Excuse("the buffer of changes for watches begins empty, and says where"),
    "Store._long": Excuse("it is an index of `_records`"),
    "HoldBackQueue._waiting": Excuse(
        "heaps have several forms",
        lambda queue: {stream: sorted(heap) for stream, heap in queue._waiting.items() if heap},
    ),
    "_Session.numbers": Excuse("heaps have several forms", lambda session: sorted(session.numbers)),
    "_Session.answers": Excuse(
        "an empty timestamp is like none", lambda session: _without_empty_timestamps(session.answers)
    ),
    "ReplyCache._expired": Excuse(
        "a session's updates are refused, whether it has expired or its client has ended it",
        lambda cache: set(cache._expired),
    ),
}

CHECKPOINT_EXCUSES: Excuses = {
    **_COMMON_EXCUSES,
    **excuse_all(
        "without these, more counts as an update of its own when two sides meet",
        *("StreamEnds.before_heartbeats", "StreamEnds.certain", "StreamEnds.last_ids"),
    ),
    "Store.deleted_lately": Excuse("it may also name keys that are no longer deleted", _noted_tombstones),
    "Log._records": Excuse("an empty stream is like none", lambda log: {each.stream: each for each in log.dump()}),
    "ReplyCache._sessions": Excuse(_LATE_UPDATE, _unexpired_sessions),
    "ReplyCache.size": Excuse(
        _LATE_UPDATE, lambda cache: cache.size - sum(len(each.answers) for each in _revived_sessions(cache))
    ),
    "ReplyCache.bytes": Excuse(
        _LATE_UPDATE, lambda cache: cache.bytes - sum(each.bytes for each in _revived_sessions(cache))
    ),
    "Recovered.copied": Excuse("it counts only beside a copy", lambda life: life.copied if life.copy else ""),
}
"""The fields in which a state restored from a checkpoint may differ from one replayed from the whole log."""

SNAPSHOT_EXCUSES: Excuses = {
    **_COMMON_EXCUSES,
    **excuse_all("the giver keeps the log for the other members", "Log._records", "Log.size", "Log.bytes"),
    "ReplicaState.prepared": Excuse("the change of the view sends the prepared records that it commits"),
    **excuse_all(
        "these are about the node's own process and disk",
        *("ReplicaState.away", "ReplicaState.has_references", "ReplicaState.committed"),
    ),
    **excuse_all(
        "each node collects tombstones and expires sessions by its own clock",
        *("Store.deleted_lately", "Tombstones._deleted", "Tombstones._candidates", "Tombstones._awaited"),
        *("Tombstones.memory_short_until", "_Session.used", "_Session.spared"),
    ),
    **excuse_all(
        "the receiver keeps its own if they are higher, and `Transfers` checks that they are not lower",
        *("Tombstones.highest_deleted", "Tombstones.highest_deleted_row"),
    ),
}
"""The fields in which a node that has loaded a full snapshot may differ from the node that sent it."""

PARTIAL_SNAPSHOT_EXCUSES: Excuses = {
    **SNAPSHOT_EXCUSES,
    "Store._records": Excuse("either node may have collected a tombstone that the other still has", _visible_versions),
    **excuse_all(
        "these count such tombstones, and an invariant checks that no version is written below one",
        *("Store._keys", "Store.bytes", "Store.deleted", "Store.ledger_rows", "Store.ledger_tombstones"),
    ),
}
"""The fields in which a node may differ from its snapshot's sender if it was sent only the changed records."""
