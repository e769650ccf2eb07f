"""Estimates the memory that a replica uses, and decides whether there is room for a write.

The estimate comes from the counts and sizes of records, log entries and cached replies, and from the size of their
objects in this Python. So it is cheap to compute. The service measures what an empty node uses (`Config.own_memory`).
Replication ignores the limit, since every member must accept the updates that the others have.
"""

from __future__ import annotations

from attrs import define

from dida.protocols.wire.messages import Ok, Reply
from dida.storage.replication.records.operations import ReplicaRequest
from dida.storage.replication.records.store import Store, bytes_of
from dida.storage.replication.state.replica_state import ReplicaState

MIB = 2**20
WARN_AT = 0.8
"""The fraction of `--max-memory` at which the node logs a warning."""
RESET_WARNING_AT = 0.7
"""The fraction of `--max-memory` below which usage must fall before the node repeats a warning."""
OVERWRITE_LIMIT_FACTOR = 1.05
"""The memory limit for writes that do not grow the store, as a multiple of `--max-memory`.

Such a write evicts an old version that is at least as large. The factor is above 1 because the log holds both versions
for a while.
"""
LEDGER_RESERVE = 1.15
"""The memory limit for commits that grow the scheduler's own data (its ledger), as a multiple of `--max-memory`.

It is above 1 so that accepted runs can finish even if the store is full. A leader whose commit is refused could not
even cancel a run, so it may overdraw this reserve. It limits its own growth then
(`dida.scheduler.ledger.life.slow_lane`).
"""
LEDGER_BRAKE = 1.1
"""The memory use at which the scheduler lets only a few runs go on at a time, as a multiple of `--max-memory`.

This leaves the scheduler room to store outcomes and cancellations.
"""
SHORTAGE_SECONDS = 60.0
"""The seconds for which memory still counts as short after usage was above `WARN_AT`.

Tombstones are collected early meanwhile, so that a bulk delete frees all its memory.
"""
LOG_RECORD_OVERHEAD_BYTES = 500
"""The memory that each record in the log uses on top of the log's own size estimate.

That estimate covers the key, the value and 100 bytes.
"""
REPLY_OVERHEAD_BYTES = 600
"""The memory in bytes that each cached reply uses on top of the reply cache's own size estimate."""
SESSION = 450
"""The memory overhead of one client session in the reply cache, in bytes.

It is also an upper bound for an expired session, whose name is still stored.
"""


def used(state: ReplicaState) -> int:
    """Return an estimate of this node's memory use, in bytes."""
    log, executed = state.log, state.executed
    records = state.store.bytes + log.bytes + LOG_RECORD_OVERHEAD_BYTES * log.size
    answers = executed.bytes + REPLY_OVERHEAD_BYTES * executed.size + SESSION * executed.sessions
    return state.context.config.own_memory + records + answers


def refusal(state: ReplicaState, key: str, value: str | None) -> str:
    """Return why there is no room for another version of a record; empty if there is."""
    if state.context.log_corrupt:
        return "the log in --data is corrupt, so this node is read-only: see its output for how to recover"
    if state.context.is_full:
        return "the disk of --data is full: make room on it"
    most = state.context.config.max_memory
    if most is None or value is None:  # a delete is the only way to free memory
        return ""
    taken = used(state)
    if taken < most or (taken < OVERWRITE_LIMIT_FACTOR * most and not state.store.grows(key, value)):
        return ""
    return _out_of_memory(state, taken, most)


def update_refusal(state: ReplicaState, op: ReplicaRequest) -> str:
    """Return why there is no room for all that an update writes; empty if there is."""
    why, most = refusal(state, op.key, op.value), state.context.config.max_memory
    if why or op.transaction is None or most is None or (taken := used(state)) < most:
        return why
    writes = op.transaction.writes
    if not op.ledger:
        return next(filter(None, (refusal(state, key, value) for key, value in writes.items())), "")
    if op.transaction.overdraws:
        return ""
    if taken < LEDGER_RESERVE * most or sum(_growth(state.store, key, value) for key, value in writes.items()) <= 0:
        return ""
    return _out_of_memory(state, taken, most)


def _growth(store: Store, key: str, value: str | None) -> int:
    old = store.newest(key)
    return bytes_of(value) - bytes_of(old.value if old is not None else None)


def with_capacity(state: ReplicaState, op: ReplicaRequest, reply: Reply) -> Reply:
    """Add flags about the storage's condition to the `ok` reply to a commit from the scheduler.

    The flags say whether the store is full, and whether the data is only in memory at all members. Any other reply is
    returned unchanged.
    """
    if op.transaction is None or not op.ledger or not isinstance(reply, Ok):
        return reply
    most, view = state.context.config.max_memory, state.context.view
    flags: dict[str, object] = {}
    if view is not None and not view.disks:
        flags["memory"] = True
    if most is not None and (taken := used(state)) >= most:
        flags |= {"crowded": True, "limit": most}
        if taken >= LEDGER_BRAKE * most:
            flags |= {"brimming": True, "stored": state.store.bytes}
    return Ok((), {**reply.object, **flags}) if flags else reply


def _out_of_memory(state: ReplicaState, taken: int, most: int) -> str:
    state.context.refused_for_room = True
    return f"{taken // MIB} of {most // MIB} MiB are used: give the storage nodes more (--max-memory), or add nodes"


@define
class Gauge:
    """Produces log warnings as memory fills up, once for each level that is reached.

    It starts over when usage falls below `RESET_WARNING_AT`.
    """

    _level: float = 0.0

    def look(self, state: ReplicaState) -> str:
        """Return a line for the log if the node comes near its limit, or reaches it; else an empty string."""
        most = state.context.config.max_memory
        if most is None:
            return ""
        taken = used(state)
        share = taken / most
        if share < RESET_WARNING_AT:
            self._level = 0.0
        refused, state.context.refused_for_room = state.context.refused_for_room, False
        # a log that was cut since the refusal may have brought it below the limit again
        level = 1.0 if refused or share >= 1.0 else WARN_AT if share >= WARN_AT else 0.0
        if level <= self._level:
            return ""
        self._level = level
        text = f"memory: {taken // MIB} of {most // MIB} MiB (--max-memory) are used"
        return f"{text}: writes that need more are refused (storage-full)" if level == 1.0 else text


def warns(state: ReplicaState) -> bool:
    """Return True if the node uses at least `WARN_AT` of its memory limit."""
    most = state.context.config.max_memory
    return most is not None and used(state) >= WARN_AT * most
