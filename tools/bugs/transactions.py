"""Deliberate bugs in multi-key commits, each of which the simulator must find."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.clients.requests import Requests
from dida.storage.replication.commit import coordinator, participant
from dida.storage.replication.commit.coordinator import Coordinator
from dida.storage.replication.commit.participant import Locks
from dida.storage.replication.records import operations
from dida.storage.replication.records.changes import Recent
from dida.storage.replication.records.prepared import PreparedTable
from dida.storage.replication.records.transactions import validate
from dida.storage.replication.state.replica_state import ReplicaState
from tools.bugs.deliberate import Bug, around

BANK = {
    "tellers": "8",
    "clients": "1",
    "runs": "0",
    "replicas": "3",
    "groups": "1",
    "partitions": "no",
    "disks": "no",
    "gossip_delay": "0",
    "write_concern": "1",
    "max_versions": "100000",
    "max_memory": "0",
    "session_ttl": "3600",
    "max_waiting": "10000",
    "mean_delay": "0.003",
    "membership": "available",
    "armed": "none",
    **dict.fromkeys(("crash", "pause", "clog", "cut", "turn", "stop", "power", "full"), "100"),
}
"""A busy bank without faults."""
OVERTAKING = BANK | {"replicas": "5", "late": "0.03", "faults": "15"}
RESTARTS = BANK | {"disks": "yes", "crash": "0.5", "sync": "0.005", "tellers": "2", "faults": "10"}
KILLS = BANK | {"disks": "yes", "sync": "0.001", "faults": "10"}
KILLS |= {"armed": ",".join(f"prepare.receive=kill@{hit}" for hit in range(50, 2000, 53))}
"""Members die with a prepared record whose outcome is about to arrive."""


def _old_member(apply: Any, state: ReplicaState, record: Any) -> None:
    apply(state, replace(record, rows=record.rows[:1]) if state.context.me.replica == 2 else record)


def _checked_keys_are_free(obstacle: Any, requests: Requests, key: str, *rest: Any) -> Any:
    lock = requests.locks.keys.get(key)
    free = lock is not None and lock.record is not None and all(write.key != key for write in lock.record.writes)
    return None if free else obstacle(requests, key, *rest)


def _checks_are_forgotten(apply: Any, state: ReplicaState, record: Any) -> None:
    apply(state, record)
    state.checked.clear()


def _first_key_is_tested(can_prepare: Any, wanted: Any, newest: Any) -> Any:
    return can_prepare(wanted, {key: version for key, version in newest.items() if key == wanted.key})


def _first_key_ends_it(end: Any, prepared: PreparedTable, key: str, version: Any) -> None:
    if key in prepared.by_key:
        end(prepared, key, version)


def _first_key_is_freed(free: Any, locks: Locks, lock: Any) -> None:
    lock.queue = [waiting for waiting in lock.queue if waiting.op.key == lock.keys[0]]
    free(locks, lock)


def _written_keys_are_checked(stale_keys: Any, transaction: Any, store: Any) -> Any:
    checks = {key: version for key, version in transaction.checks.items() if key in transaction.writes}
    return stale_keys(replace(transaction, checks=checks), store)


def _validated_locally(at_home: Any, requests: Requests, waiting: Any, now: float) -> Any:
    if waiting.op.transaction is not None and waiting.op.read_only:
        return validate(waiting.op.transaction, requests.state.store, requests.state.value_ts)
    return at_home(requests, waiting, now)


def _all_keys_count_as_locked(answer_next: Any, self: Coordinator, ready: Any, locked: Any, *rest: Any) -> Any:
    return answer_next(self, ready, set(self._queues._queues), *rest)


def _first_key_is_reported(note: Any, recent: Recent, record: Any, writes: Any, applied: Any) -> None:
    note(recent, record, writes[:1], applied)


def _first_key_has_changed(apply: Any, state: ReplicaState, record: Any) -> None:
    away, state.away = state.away, {}
    apply(state, record)
    state.away = away
    state._note_change(record.key)


def _first_keys_are_unsure(state: ReplicaState) -> set[str]:
    return {*state.prepared.by_key, *(record.key for given in state.log.dump() for record in given.records)}


def _first_entry_settles(apply: Any, state: ReplicaState, record: Any) -> None:
    apply(state, record)
    place = (record.stream, record.seq)
    state.unsettled[place] = state.unsettled[place][:1]


def _retried_without_id(commit: Any, request: Any) -> Any:
    return commit(replace(request, id=None) if request.retry else request)


def _home_by_ring(context: ReplicaContext, key: str) -> Any:
    return context._by_number[context.ring.owner(key)]


TRANSACTION_BUGS = tuple(
    Bug(f"commit: {name}", patches, plan)
    for name, patches, plan in (
        ("an old member applies one key", around(ReplicaState, "_apply_rows", _old_member), BANK),
        ("keys keep their own coordinators", ((ReplicaContext, "home", _home_by_ring),), BANK),
        ("only written keys are checked", around(coordinator, "stale_keys", _written_keys_are_checked), BANK),
        ("checked keys are not locked", around(Requests, "write_obstacle", _checked_keys_are_free), BANK),
        (
            "a write to a checked key overtakes it",
            around(ReplicaState, "_apply_rows", _checks_are_forgotten),
            OVERTAKING,
        ),
        ("members test one key", around(participant, "_can_prepare", _first_key_is_tested), BANK),
        ("only one key ends a prepared record", around(PreparedTable, "_drop_outdated", _first_key_ends_it), BANK),
        ("writes resume on one key", around(Locks, "_free", _first_key_is_freed), BANK),
        ("reads are validated locally", around(Requests, "_at_home", _validated_locally), BANK),
        ("refused without locking all keys", around(Coordinator, "_answer_next", _all_keys_count_as_locked), BANK),
        ("watches see one key", around(Recent, "note", _first_key_is_reported), BANK),
        ("one key settles", around(ReplicaState, "_apply_rows", _first_entry_settles), BANK),
        ("a returning member gets one key", around(ReplicaState, "_apply_rows", _first_key_has_changed), RESTARTS),
        ("one key counts as unconfirmed", ((ReplicaState, "unstable_keys", _first_keys_are_unsure),), KILLS),
        ("a retry runs again", around(operations, "_commit", _retried_without_id), BANK | {"stray": "0.1"}),
    )
)
