"""Locks on keys: a participant's side of two-phase commit. `coordinator` has the other side.

The home of a key locks it at all members: they hold plain writes of the key back, and prepare the record of the update,
unless they know a newer version than the one that it replaces. The lock ends when the record is applied, or released.
One home per key: its next transaction supersedes the last, should a release be late. A transaction has one lock for all
its keys, checked or written, which is taken and released as a whole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from attrs import Factory, define
from msgspec.structs import replace

from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.protocols.replication.commit import Prepare, Release, Wanted
from dida.protocols.replication.records import Prepared, Range, Record
from dida.protocols.wire.messages import Epoch, No, Ok, Reply
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.streams import commit_stream
from dida.storage.replication.records.executed import after_of, is_commit_reply, not_applied, reply_words, split
from dida.storage.replication.records.operations import PendingRequest, refused, too_late
from dida.storage.replication.state.replica_state import ReplicaState

MAX_QUEUE = 1000
"""Operations that may wait at one key: transactions at its home, plain writes at each member."""

_ENDED = {"ended": True}


@define(eq=False)
class _KeyLock:
    home: str
    txn: int
    round: int
    keys: Sequence[str]
    record: Record | None = None
    """The one that was prepared in this round."""
    queue: list[PendingRequest] = Factory(list)


@define
class Locks:
    """The keys that are locked at one replica, and the writes that wait for them."""

    context: ReplicaContext
    state: ReplicaState
    keys: dict[str, _KeyLock] = Factory(dict)
    resumed: list[PendingRequest] = Factory(list)
    """Writes that may go on now; the owner runs them."""
    _held: dict[_KeyLock, None] = Factory(dict)
    """Each lock once."""
    _oldest: dict[str, int] = Factory(dict)
    """Home to the number below which all its transactions have ended."""
    _ended: dict[str, set[int]] = Factory(dict)
    """Home to those from that number on that have ended here."""

    def lock(self, home: str, txn: int, round: int, keys: Sequence[str]) -> None:
        """Lock for `home`; a later transaction of the same home supersedes earlier ones, and what they prepared."""
        held = self.keys.get(keys[0])
        if held is not None and (held.txn, held.round) >= (txn, round):
            return
        lock = _KeyLock(home, txn, round, keys)
        for key in keys:
            if key in self.keys:
                earlier = self.keys[key]
                self.state.drop_prepared(earlier.keys[0])
                if earlier.keys == keys:
                    lock.queue, earlier.queue = earlier.queue, []
                self._free(earlier)
            self.keys[key] = lock
        self._held[lock] = None

    def _free(self, lock: _KeyLock) -> None:
        for key in lock.keys:
            del self.keys[key]
        del self._held[lock]
        self.resumed += lock.queue

    def prepare(self, home: str, wanted: Wanted) -> int:
        """Keep the record of a key that is locked for it, in place of an earlier round's; return the mark that it
        waits for."""
        assert wanted.record is not None
        self.keys[wanted.key].record = wanted.record
        return self.state.prepare(Prepared(home, wanted.txn, wanted.round, wanted.record, wanted.base))

    # --- what the home sends --------------------------------------------------------------------

    def on_outcomes(self, message: Prepare, now: float) -> None:
        """Log what is committed, and what the records that follow depend on."""
        if message.commits:
            self._commit(message.sender, message.base, message.commits, now)
        if message.ranges:
            self.state.accept(message.ranges, now)
        self.state.confirm(message.sender, message.have)

    def on_prepare(self, message: Prepare) -> Reply:
        """Lock the keys, prepare their records, or say what is newer than these; `on_outcomes` comes before.

        A transaction whose commit could not be logged here keeps its key.
        """
        home, state = message.sender, self.state
        if not message.keys:
            return Ok((), {"have": state.log.have})
        self._forget_ended(home, message.oldest)
        pending = set(message.commits[max(0, state.log.have.get(commit_stream(home), 0) - message.base) :])
        newest = state.newest_logged({key for wanted in message.keys for key in wanted.keys})
        grants = [self._grant(home, wanted, newest, pending) for wanted in message.keys]
        return Ok((), {"grants": grants, "have": state.log.have})

    def _commit(self, home: str, base: int, commits: tuple[int, ...], now: float) -> None:
        """Log the records of these transactions, as prepared: the commits of the home after `base`.

        One that is missing, and those after it, come by gossip.
        """
        stream = commit_stream(home)
        have = self.state.log.have.get(stream, 0)
        txns = commits[max(0, have - base) :]
        records = []
        if have >= base:
            prepared = {each.txn: each for each in self.state.prepared.by_key.values() if each.home == home}
            for seq, txn in enumerate(txns, have + 1):
                if txn not in prepared:
                    break
                records.append(replace(prepared[txn].record, seq=seq))
        if records:
            self.state.accept((Range(stream, have, tuple(records)),), now)

    def _grant(self, home: str, wanted: Wanted, newest: Mapping[str, Version], pending: set[int]) -> dict[str, Any]:
        executed, keys = self.state.executed, wanted.keys
        if self._has_ended(home, wanted.txn):
            return _ENDED
        for key in keys:
            if key in self.keys and self._goes_before(self.keys[key], wanted, pending):
                return _ENDED
        id = wanted.update_id
        if by := executed.superseded(id, wanted.update_epoch):
            return {"superseded": by}
        if id is not None:
            known = executed.answer(id)
            if isinstance(known, Ok | No):
                return {"known": list(reply_words(known)), "ok": isinstance(known, Ok), "after": after_of(known)}
            if executed.expired(id):
                return {"expired": True}
        self.lock(home, wanted.txn, wanted.round, keys)
        if _can_prepare(wanted, newest):
            self.prepare(home, wanted)
            return {"prepared": True}
        more = {key: str(newest[key]) for key in keys if key in newest}
        first = more.pop(wanted.key, None)
        return {**({"newest": first} if first else {}), **({"more": more} if more else {})}

    def _goes_before(self, lock: _KeyLock, wanted: Wanted, pending: set[int]) -> bool:
        later = (lock.txn, lock.round) > (wanted.txn, wanted.round)
        return later or (lock.txn in pending and lock.txn != wanted.txn)

    def on_committed(self, home: str, key: str, id: str | None, number: int, seq: int, now: float) -> None:
        """Log a commit that the home has reported in another way, if its record is prepared here and the next one."""
        prepared, stream = self.state.prepared.by_key.get(key), commit_stream(home)
        if prepared is None or prepared.home != home or (prepared.record.id, prepared.record.number) != (id, number):
            return
        if self.state.log.have.get(stream, 0) == seq - 1:
            self.state.accept((Range(stream, seq - 1, (replace(prepared.record, seq=seq),)),), now)

    def on_release(self, message: Release, now: float) -> Reply:
        """Unlock: no updates come. A `no` is remembered, so that a retry elsewhere hears it, too."""
        for ended in message.keys:
            if ended.answer is not None and ended.id is not None:
                self._note_refusal(ended.id, ended.key, ended.answer, ended.after, now)
            self.unlock(ended.key, message.sender, ended.txn)
        return Ok()

    def _note_refusal(self, id: str, key: str, words: tuple[str, ...], after: Timestamp, now: float) -> None:
        """Remember a `no`, a long value as it is here; where that is gone by now, the home remembers it alone."""
        if len(words) == 1 and not is_commit_reply(words):
            value = self.state.value_of(key, Version.parse(words[0]))
            if value is None:
                return
            words = (*words, value)
        self.state.refuse(id, 0, not_applied(words, after), now)

    def unlock(self, key: str, home: str, txn: int) -> None:
        """End a transaction that changes nothing."""
        self._note_ended(home, txn)
        lock = self.keys.get(key)
        if lock is not None and lock.home == home and lock.txn == txn:
            self.state.drop_prepared(lock.keys[0])
            self._free(lock)

    def clear(self, home: str, oldest: int) -> None:
        """Drop what an overtaken message of a transaction that has ended may have left here.

        Not where a record is prepared, or its commit waits to be applied: that it has ended does not say how.
        """
        self._forget_ended(home, oldest)
        for lock in list(self._held):
            if lock.home == home and lock.txn < oldest and lock.record is None:
                self._free(lock)

    # --- transactions that have ended -----------------------------------------------------------

    def _has_ended(self, home: str, txn: int) -> bool:
        return txn < self._oldest.get(home, 0) or txn in self._ended.get(home, ())

    def _note_ended(self, home: str, txn: int) -> None:
        if txn >= self._oldest.get(home, 0) and home != self.context.incarnation:
            self._ended.setdefault(home, set()).add(txn)

    def _forget_ended(self, home: str, oldest: int) -> None:
        """Note the number below which all transactions of a home have ended."""
        if oldest > self._oldest.get(home, 0):
            self._oldest[home] = oldest
            ended = self._ended.get(home)
            if ended:
                self._ended[home] = {txn for txn in ended if txn >= oldest}

    # --- runs -----------------------------------------------------------------------------------

    def has_prepared(self, run: str, epoch: Epoch) -> bool:
        """Return True if a record of the run in a lower epoch is prepared here."""
        records = (each.record for each in self.state.prepared.by_key.values())
        return any(r.epoch < epoch and r.id is not None and split(r.id)[0] == run for r in records)

    # --- plain writes that wait -----------------------------------------------------------------

    def homes(self) -> set[str]:
        """Who has locked something here."""
        return {lock.home for lock in self._held}

    def has_writes_waiting(self, keys: Sequence[str]) -> bool:
        """Return True if plain writes are queued behind a lock on these keys, or were just released."""
        return bool(self.resumed) or any(self.keys[key].queue for key in keys if key in self.keys)

    def queue_write(self, waiting: PendingRequest) -> None:
        """Hold a plain write back until its key, which is locked, is free."""
        lock = self.keys[waiting.op.key]
        if len(lock.queue) >= MAX_QUEUE:
            text = f"{MAX_QUEUE} writes are already queued for this key: try again later"
            self.context.answer(waiting.token, refused(waiting, text))
        else:
            lock.queue.append(waiting)

    def observe(self) -> None:
        """Follow what replication did: a commit that was applied ends the lock of its transaction."""
        committed, self.state.committed = self.state.committed, []
        for record in committed:
            lock = self.keys.get(record.key)
            if lock is not None and lock.record is not None and lock.record.is_same(record):
                self._note_ended(lock.home, lock.txn)
                self._free(lock)

    def waiting(self) -> list[PendingRequest]:
        """The writes that wait until a key is unlocked."""
        return [waiting for lock in self._held for waiting in lock.queue]

    def give_up_late(self, now: float) -> None:
        """Answer the writes whose deadline is over."""
        for lock in self._held:
            for waiting in [w for w in lock.queue if now >= w.deadline]:
                lock.queue.remove(waiting)
                self.context.answer(waiting.token, too_late(waiting))

    def give_back(self) -> list[PendingRequest]:
        """Nothing is locked any more. The writes that wait are given back."""
        again = [*self.waiting(), *self.resumed]
        self.state.committed.clear()
        self.keys.clear()
        self._held.clear()
        self._oldest.clear()
        self._ended.clear()
        self.resumed = []
        return again


def _can_prepare(wanted: Wanted, newest: Mapping[str, Version]) -> bool:
    """Return True if there is a record, and none of its keys has a newer version than its home knows."""
    if wanted.record is None:
        return False
    if wanted.record.rows:
        return not any(row.is_outdated_by(newest[row.key]) for row in wanted.record.rows if row.key in newest)
    return wanted.key not in newest or (wanted.base is not None and newest[wanted.key] <= wanted.base)
