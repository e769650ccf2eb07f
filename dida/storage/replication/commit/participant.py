"""A participant's side of two-phase commit: the locks that a key's coordinator, its *home*, takes at every member.
`coordinator` has the other side.

While a key is locked, a member holds back plain writes of it. It prepares the update's record, unless it knows a newer
version than the one being replaced. The lock ends when the record is applied or released. A key has only one home, so
if a release is late, the home's next transaction supersedes the last. A transaction has one lock for all the keys that
it checks or writes, which is taken and released as a whole.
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
"""The maximum number of operations that may wait for one key.

It limits the transactions at the key's coordinator, and also the plain writes at each member.
"""

_ENDED = {"ended": True}


@define(eq=False)
class _KeyLock:
    home: str
    txn: int
    round: int
    keys: Sequence[str]
    record: Record | None = None
    """The record that was prepared under this lock in the current round, if any."""
    queue: list[PendingRequest] = Factory(list)


@define
class Locks:
    """The keys that are locked at one replica, and the writes that wait for them."""

    context: ReplicaContext
    state: ReplicaState
    keys: dict[str, _KeyLock] = Factory(dict)
    resumed: list[PendingRequest] = Factory(list)
    """The plain writes whose keys have been unlocked, for `Requests.run_resumed` to retry."""
    _held: dict[_KeyLock, None] = Factory(dict)
    """All current locks, as an ordered set. In `keys`, a lock appears once for each of its keys."""
    _oldest: dict[str, int] = Factory(dict)
    """Maps each coordinator to a transaction number. All its transactions with lower numbers have finished."""
    _ended: dict[str, set[int]] = Factory(dict)
    """For each coordinator, the numbers of its transactions that are known to have finished.

    Numbers below the coordinator's entry in `_oldest` are omitted, since all of those have finished.
    """

    def lock(self, home: str, txn: int, round: int, keys: Sequence[str]) -> None:
        """Lock `keys` for transaction number `txn` of the coordinator `home`.

        Earlier locks on these keys are dropped, with their prepared records. Nothing happens if the first key is
        already locked for this round of the transaction, or for a later round or transaction.
        """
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
        """Store the prepared record of a transaction that holds its lock, replacing that of an earlier round.

        Return the number of the log entry that must be synced before this node's vote counts.
        """
        assert wanted.record is not None
        self.keys[wanted.key].record = wanted.record
        return self.state.prepare(Prepared(home, wanted.txn, wanted.round, wanted.record, wanted.base))

    # --- what the home sends --------------------------------------------------------------------

    def on_outcomes(self, message: Prepare, now: float) -> None:
        """Log the commits that a `prepare` announces, and the updates that it carries as dependencies."""
        if message.commits:
            self._commit(message.sender, message.base, message.commits, now)
        if message.ranges:
            self.state.accept(message.ranges, now)
        self.state.confirm(message.sender, message.have)

    def on_prepare(self, message: Prepare) -> Reply:
        """Vote on each transaction in a `prepare` message.

        This normally locks the transaction's keys, and then either prepares its record or reports newer versions of the
        keys.

        Call `on_outcomes` first, to log the commits that the message announces. A commit that could not be logged
        retains its lock.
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
        """Log the commits that a coordinator has announced, using the records that are prepared here.

        `commits` lists their transaction numbers, and their sequence numbers follow `base`. If a record is not prepared
        here, logging stops at that commit, and the rest arrive by gossip.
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
        """Log a commit that the coordinator has reported in a reply.

        Nothing is logged unless the commit's record is prepared here and is the next in sequence.
        """
        prepared, stream = self.state.prepared.by_key.get(key), commit_stream(home)
        if prepared is None or prepared.home != home or (prepared.record.id, prepared.record.number) != (id, number):
            return
        if self.state.log.have.get(stream, 0) == seq - 1:
            self.state.accept((Range(stream, seq - 1, (replace(prepared.record, seq=seq),)),), now)

    def on_release(self, message: Release, now: float) -> Reply:
        """Unlock the keys of transactions that ended without a commit.

        If an update was refused with `no`, try to cache that reply for retries at this node.
        """
        for ended in message.keys:
            if ended.answer is not None and ended.id is not None:
                self._note_refusal(ended.id, ended.key, ended.answer, ended.after, now)
            self.unlock(ended.key, message.sender, ended.txn)
        return Ok()

    def _note_refusal(self, id: str, key: str, words: tuple[str, ...], after: Timestamp, now: float) -> None:
        """Cache the `no` reply that the coordinator gave to an update, so that a retry here gets it too.

        The coordinator's message omits a long value, which is then looked up in this replica. If this replica no longer
        has the value, nothing is cached, and only the coordinator knows the reply.
        """
        if len(words) == 1 and not is_commit_reply(words):
            value = self.state.value_of(key, Version.parse(words[0]))
            if value is None:
                return
            words = (*words, value)
        self.state.refuse(id, 0, not_applied(words, after), now)

    def unlock(self, key: str, home: str, txn: int) -> None:
        """Release the lock and drop the prepared record of a transaction that ended without a commit."""
        self._note_ended(home, txn)
        lock = self.keys.get(key)
        if lock is not None and lock.home == home and lock.txn == txn:
            self.state.drop_prepared(lock.keys[0])
            self._free(lock)

    def clear(self, home: str, oldest: int) -> None:
        """Release the stale locks of a coordinator's finished transactions, which have numbers below `oldest`.

        A delayed message can leave such a lock behind. A lock with a prepared record stays, since its transaction may
        have committed.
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
        """Record that all transactions of the coordinator `home` with numbers below `oldest` have finished."""
        if oldest > self._oldest.get(home, 0):
            self._oldest[home] = oldest
            ended = self._ended.get(home)
            if ended:
                self._ended[home] = {txn for txn in ended if txn >= oldest}

    # --- runs -----------------------------------------------------------------------------------

    def has_prepared(self, run: str, epoch: Epoch) -> bool:
        """Return True if an update from an execution of `run` older than `epoch` is prepared here."""
        records = (each.record for each in self.state.prepared.by_key.values())
        return any(r.epoch < epoch and r.id is not None and split(r.id)[0] == run for r in records)

    # --- plain writes that wait -----------------------------------------------------------------

    def homes(self) -> set[str]:
        """Return the members that hold a lock here."""
        return {lock.home for lock in self._held}

    def has_writes_waiting(self, keys: Sequence[str]) -> bool:
        """Return True if plain writes wait for a lock on these keys, or if any unblocked write awaits its retry."""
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
        """Release the locks of the transactions whose commits have been applied since the last call."""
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
        """Drop all locks, and return the writes that waited for them, for a retry."""
        again = [*self.waiting(), *self.resumed]
        self.state.committed.clear()
        self.keys.clear()
        self._held.clear()
        self._oldest.clear()
        self._ended.clear()
        self.resumed = []
        return again


def _can_prepare(wanted: Wanted, newest: Mapping[str, Version]) -> bool:
    """Return True if this member can prepare the record that the coordinator proposes in `wanted`.

    `newest` maps keys to their newest versions at this member. The result is False if one of these versions is newer
    than the coordinator knows, or if `wanted` has no record.
    """
    if wanted.record is None:
        return False
    if wanted.record.rows:
        return not any(row.is_outdated_by(newest[row.key]) for row in wanted.record.rows if row.key in newest)
    return wanted.key not in newest or (wanted.base is not None and newest[wanted.key] <= wanted.base)
