"""Compare-and-swap, multi-key commits and linearizable reads: two-phase commit, usually in one round.

Theory of operation. The updates of a key queue at one member, its home. If the newest version there has the value
`old`, the home sends all members PREPARE with the new record: they lock the key, that is they queue plain writes of it,
and keep the record, invisible, unless they know a newer version. When all have prepared it, and hold what it depends
on, it is committed: the home appends it to its commit stream, replies to the client, and names it in its next message
to each member, which then logs it as prepared and runs the queued writes. So a value that a client received or could
read survives any crash, and every survivor has what it takes to decide. If a member knows a newer version, the home
fetches it and compares again, under the same locks: the next round. Reads that must see the newest version, and updates
that may be a retry, begin with a round of locks alone.

A `commit` takes the same steps with several keys in one record. All keys then have one home, which queues it on all of
them at once and starts it when it heads every queue. The queues agree on the order, so nothing deadlocks or starves.

`flush` sends what one turn of the reactor has gathered for each member, so that concurrent transactions share messages.
A commit of ledger keys alone gets no message of its own for a whole tick: no plain write waits for those keys, and the
next PREPARE names it before it asks for any lock.
The module is long because a transaction is read as one piece, from its first round to its release.

Source: two-phase commit (Gray, 1978), with one coordinator per key; docs/contributors/replication.md has the reasons.
Views, and what becomes of transactions when they change, are decided by `dida.storage.replication.views.membership`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping

from attrs import Factory, define
from msgspec.structs import replace

from dida import errors
from dida.base.metrics import Durations
from dida.base.timestamps import Timestamp, covers, merge_into, merged
from dida.base.versions import Version
from dida.errors import BadRequest
from dida.protocols.replication.commit import Ended, Grant, Granted, Prepare, Release, Wanted
from dida.protocols.replication.keys import client_key
from dida.protocols.replication.records import Range, Record
from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import FIRST, Epoch, Error, No, Ok, Reply
from dida.storage.replication.base.batches import batches
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.streams import incarnation_of
from dida.storage.replication.commit.participant import MAX_QUEUE, Locks
from dida.storage.replication.records.executed import (
    TOO_MANY_ANSWERS,
    after_of,
    applied,
    not_applied,
    reply_words,
    split,
)
from dida.storage.replication.records.log import bytes_of
from dida.storage.replication.records.operations import (
    PendingRequest,
    ReplicaRequest,
    no_room,
    no_such_record,
    refused,
    superseded,
    too_late,
    unknown_outcome,
)
from dida.storage.replication.records.store import Store
from dida.storage.replication.records.transactions import in_the_way, rows_of, stale_keys, user_versions, validate
from dida.storage.replication.state.replica_state import ReplicaState, write_answer
from dida.storage.replication.state.room import update_refusal, with_capacity

MAX_TURN = 8 * 2**20
"""Characters of values in the replies of one turn: more of them, and no ping would be answered in time."""
SHORT = 1000
"""Maximum length of a value that a release repeats, in characters."""

QUEUED, LOCKING, PREPARING, COMPARING, HOLDING, RELEASING, ENDED = (
    *("queued", "locking", "preparing", "comparing"),
    *("holding", "releasing", "ended"),
)

TRANSITIONS: dict[str, dict[str, str]] = {
    QUEUED: {
        PREPARING: "the local value is `old` and the gossip delay is over: send PREPARE",
        LOCKING: "the local value differs, or it is a retry or a read: lock only",
        ENDED: "answered by the previous commit, or deadline",
    },
    LOCKING: {
        COMPARING: "all locks granted",
        HOLDING: "a duplicate that must still meet its write concern",
        ENDED: "a duplicate, or deadline",
    },
    PREPARING: {
        COMPARING: "a member has a newer version",
        RELEASING: "a duplicate, or a member refuses",
        ENDED: "all members prepared: commit",
    },
    COMPARING: {
        PREPARING: "the newest value is `old`, or it is a write: next PREPARE round",
        HOLDING: "a mismatch or a read: wait until all members hold the value",
        RELEASING: "refused, and members may have prepared it",
        ENDED: "no record, a duplicate, or deadline",
    },
    HOLDING: {ENDED: "all members hold the value, or deadline"},
    RELEASING: {ENDED: "all members released it"},
    ENDED: {},
}
"""The states of a transaction at its home: from where to where, and when. A change of the view ends each: what all that
go on have prepared is committed, what is not begins again in the new view. Once a record is out no deadline ends it."""


@define(eq=False)
class _Transaction:
    op: ReplicaRequest
    waiters: list[PendingRequest]
    start_at: float
    """When its record may be sent: the gossip delay holds it back."""
    keys: tuple[str, ...]
    behind: int = 0
    """The number of its keys' queues that it does not head yet."""
    number: int = 0
    """Given when the transaction starts: a home's numbers grow."""
    round: int = 0
    state: str = QUEUED
    asked: set[str] = Factory(set)
    """Members whose grant is awaited."""
    grants: dict[str, Grant] = Factory(dict)
    """Those of this round."""
    seen: dict[str, Timestamp] = Factory(dict)
    record: Record | None = None
    """The record of this round, without its place in the stream."""
    base: Version | None = None
    """The version that it replaces."""
    out: bool = False
    """True if a record was sent, in this round or before: some members may have prepared it."""
    mark: int = 0
    """Up to there the disk must be synced for this home to have prepared the record."""
    answer: Reply | None = None
    holding: Timestamp = Factory(dict)
    settled: bool = False
    """True at its end if the newest version here is the newest of all, and all hold it."""

    @property
    def lasts(self) -> bool:
        """True if a record may be prepared on a disk, or at a member: it may be committed after this process."""
        return self.out or self.mark > 0

    def become(self, state: str) -> None:
        """Go on to a state that may follow."""
        assert state in TRANSITIONS[self.state], f"a transaction that is {self.state} can't become {state}"
        self.state = state


@define
class Coordinator:
    """The transactions that a replica coordinates, as the home of their keys."""

    context: ReplicaContext
    state: ReplicaState
    locks: Locks
    _queues: dict[str, deque[_Transaction]] = Factory(dict)
    _open: dict[_Transaction, None] = Factory(dict)
    """All that are queued, in order of arrival."""
    _running: dict[int, _Transaction] = Factory(dict)
    _by_id: dict[str, _Transaction] = Factory(dict)
    _outcomes: deque[tuple[int, int]] = Factory(deque)
    """Own commits that some member may lack: their places in the stream, and their transactions."""
    _last_at_tick: int = 0
    """The last own commit at the previous tick."""
    _told: dict[str, int] = Factory(dict)
    """Member to the last own commit that was sent to it and is not refused or lost."""
    _telling: dict[str, int] = Factory(dict)
    """Member to the number of messages with commits for it that are under way."""
    _blocked: dict[int, _Transaction] = Factory(dict)
    _releases: dict[int, tuple[Ended, set[str], set[str]]] = Factory(dict)
    """Per transaction to release: its end, the members that have not confirmed it, those of them that were asked."""
    _gathered: list[_Transaction] = Factory(list)
    """Transactions that wait for the flush to send their round."""
    wants_flush: bool = False
    """There is something for the members: `flush` sends it, in few messages."""
    _starting: deque[_Transaction] = Factory(deque)
    """Those whose turn has come while another one, the first here, was started."""
    _yielding: list[_Transaction] = Factory(list)
    """Those that wait, within a turn, for the plain writes queued behind the previous lock, which would else starve."""
    _last: int = 0
    durations: Durations = Factory(Durations)
    """Of the transactions, from when they may begin to their replies."""

    # --- the home's side ------------------------------------------------------------------------

    def begin(self, waiting: PendingRequest, now: float) -> None:
        """Queue an operation at its key; this replica is the key's home."""
        op = waiting.op
        same = self._by_id.get(op.id) if op.id is not None else None
        if same is not None and same.op.epoch == op.epoch:
            same.waiters.append(waiting)
            return
        executed = self.state.executed
        if op.id is not None and executed.full and executed.answer(op.id) is None and not op.ledger:
            self.context.answer(waiting.token, refused(waiting, TOO_MANY_ANSWERS))
            return
        keys = op.transaction.keys if op.transaction is not None else (op.key,)
        ahead = [len(self._queues[key]) for key in keys if key in self._queues]
        if ahead and op.transaction and (locked := [key for key in op.transaction.user_keys if key in self._queues]):
            self.context.answer(waiting.token, in_the_way(locked))
            return
        if ahead and max(ahead) >= MAX_QUEUE:
            text = f"{MAX_QUEUE} operations are already queued for this key: try again later"
            self.context.answer(waiting.token, refused(waiting, text))
            return
        delayed = op.compares and not (op.ledger or op.read_only) and bool(self.context.others())
        start_at = now + (self.context.config.gossip_delay if delayed else 0)
        txn = _Transaction(op, [waiting], start_at, keys, len(ahead))
        if op.id is not None:
            self._by_id[op.id] = txn
        self._open[txn] = None
        for key in keys:
            self._queues.setdefault(key, deque()).append(txn)
        if not txn.behind:
            self._start(txn, now)

    def _start(self, txn: _Transaction, now: float) -> None:
        self._last += 1
        txn.number = self._last
        self._running[txn.number] = txn
        if self.locks.has_writes_waiting(txn.keys):
            self._yielding.append(txn)
        else:
            self._begin_rounds(txn, now)

    def after_writes(self, now: float) -> None:
        """Begin the transactions that have let plain writes go first."""
        yielding, self._yielding = self._yielding, []
        for txn in yielding:
            if txn.state == QUEUED and self.context.serving:
                self._begin_rounds(txn, now)

    def _begin_rounds(self, txn: _Transaction, now: float) -> None:
        """Begin with PREPARE where this home has the value `old`, and else with locks alone."""
        if not self._seems_to_apply(txn):
            txn.become(LOCKING)
            self._send_round(txn, now)
        elif self._may_send(txn, now):
            self._prepare(txn, self.state.newest_logged(txn.keys), now)

    def _may_send(self, txn: _Transaction, now: float) -> bool:
        return now >= txn.start_at or self.context.leaves

    def _seems_to_apply(self, txn: _Transaction) -> bool:
        """Return True if, as it seems from here, the update applies; False: all must be asked first."""
        op, state = txn.op, self.state
        if not (op.compares and self._applies(op) and self._is_new(op)) or update_refusal(state, op):
            return False
        return not (state.held and any(state.held_versions(txn.keys)))

    def _applies(self, op: ReplicaRequest) -> bool:
        """Return True if the request makes a record, given the newest versions here."""
        if op.transaction is not None:
            return not op.read_only and not stale_keys(op.transaction, self.state.store)
        return op.verb == "write" or (op.compares and op.applies_to(self.state.store.newest(op.key)))

    def _dependencies(self, txn: _Transaction) -> Timestamp:
        """Return what a member needs to have the newest versions of all its keys."""
        needed: Timestamp = {}
        for newest in self.state.store.newest_of(txn.keys).values():
            if newest.ts:
                merge_into(needed, newest.ts)
        return needed

    def _is_new(self, op: ReplicaRequest) -> bool:
        """Return True if no member can have executed it before, and what its client has seen is here."""
        if not covers(self.state.value_ts, op.after):
            return False
        if op.id is None:
            return True
        executed = self.state.executed
        return not (
            op.retry
            or executed.answer(op.id) is not None
            or executed.expired(op.id)
            or executed.superseded(op.id, op.epoch)
        )

    def _prepare(self, txn: _Transaction, bases: Mapping[str, Version], now: float) -> None:
        """Send the record that replaces the newest versions, which are here, to all members.

        `bases` has those versions, or those of tombstones which are collected here, and not everywhere.
        """
        assert self.context.serving, "nothing is prepared while the view changes"
        op, state = txn.op, self.state
        rows = rows_of(op.transaction, state.store, bases, state.next_number) if op.transaction is not None else ()
        txn.base = bases.get(op.key)
        txn.record = Record(
            self.context.commits,
            0,
            merged(self._dependencies(txn), op.after),
            op.key,
            0 if rows else state.next_number(op.key, txn.base),
            self.context.me.replica,
            op.value,
            op.id,
            op.lowest,
            op.journal,
            rows,
        )
        txn.out = bool(self.context.others())
        txn.become(PREPARING)
        self._send_round(txn, now)

    def _send_round(self, txn: _Transaction, now: float) -> None:
        txn.round += 1
        txn.grants.clear()
        txn.asked.clear()
        me = self.context.incarnation
        self.locks.lock(me, txn.number, txn.round, txn.keys)
        if txn.state == PREPARING:
            txn.mark = self.locks.prepare(me, self._wanted(txn))
        self._gathered.append(txn)
        self.wants_flush = True
        self._advance(txn, now)

    def _wanted(self, txn: _Transaction) -> Wanted:
        op = txn.op
        if txn.state == PREPARING:
            return Wanted(txn.number, op.key, txn.round, None, FIRST, txn.base, txn.record)
        return Wanted(txn.number, op.key, txn.round, op.id, op.epoch, more=txn.keys[1:])

    def flush(self) -> None:
        """Send each member what was gathered for it: one RELEASE, and one PREPARE with what is committed."""
        self._send(self._gathered)

    def _send(self, gathered: Collection[_Transaction], again: bool = False) -> None:
        for member in self.context.others():
            self._send_releases(member)
            self._send_rounds(member, gathered)
            self._send_commits(member, again)
        self._gathered = []
        self.wants_flush = False

    def _send_rounds(self, member: Member, gathered: Collection[_Transaction]) -> None:
        peer = member.component
        wanted = []
        needed: Timestamp = {}
        for txn in gathered:
            if txn.state in (LOCKING, PREPARING) and peer not in txn.asked and peer not in txn.grants:
                txn.asked.add(peer)
                wanted.append(self._wanted(txn))
                if txn.record is not None:
                    merge_into(needed, txn.record.prev)
        needed.pop(self.context.commits, None)  # they are named
        ranges = self.state.log.since(self.state.table[peer], needed) if needed else ()
        for some in batches(wanted, _bytes):
            self._send_prepare(member, tuple(some), ranges)
            ranges = ()

    def _send_prepare(self, member: Member, keys: tuple[Wanted, ...], ranges: tuple[Range, ...] = ()) -> None:
        """Send what is committed, and after that what is wanted."""
        peer = member.component
        known = self.state.table[peer].get(self.context.commits, 0)
        commits = tuple(txn for seq, txn in self._outcomes if seq > known)
        if commits:
            self._told[peer] = known + len(commits)
            self._telling[peer] = self._telling.get(peer, 0) + 1
        message = Prepare(
            **self.context.stamp(),
            base=known,
            commits=commits,
            keys=keys,
            ranges=ranges,
            have=self.state.told_have if commits else {},
            oldest=self.oldest,
        )
        self.context.send(member, message)

    def _send_commits(self, member: Member, again: bool) -> None:
        """Send what is committed to a member that no other message tells.

        Between ticks only for a user's key, and one message at a time. The tick, which is `again`, also sends a commit
        of the ledger that no other has followed since the tick before.
        """
        peer = member.component
        due = max(self._last_at_tick, self.state.urgent_commit) if again else self.state.urgent_commit
        if self._has_untold(peer, due) and (again or not self._telling.get(peer)):
            self._send_prepare(member, ())

    def on_prepared(self, peer: str, message: Prepare, granted: Granted, now: float) -> None:
        """A member has logged the commits, and has locked the keys."""
        if len(granted.grants) != len(message.keys):
            raise BadRequest(f"{len(granted.grants)} grants for {len(message.keys)} keys")
        self._has_answered(peer, message)
        self.state.confirm(peer, granted.have)
        self._forget_outcomes()
        for wanted, grant in zip(message.keys, granted.grants, strict=True):
            self._take_grant(peer, wanted, grant, granted.have, now)
        if self._has_untold(peer, self.state.urgent_commit):
            self.wants_flush = True

    def _has_untold(self, peer: str, seq: int) -> bool:
        """Return True if a member lacks commits up to `seq`, and no message tells it."""
        if not self._outcomes:
            return False
        told = max(self._told.get(peer, 0), self.state.table[peer].get(self.context.commits, 0))
        return told < seq

    def _has_answered(self, peer: str, message: Prepare) -> None:
        if message.commits:
            self._telling[peer] = self._telling.get(peer, 1) - 1

    def _forget_outcomes(self) -> None:
        """Forget the commits that all members have logged."""
        stream = self.context.commits
        while self._outcomes and self.state.held_by_all({stream: self._outcomes[0][0]}):
            self._outcomes.popleft()

    def _take_grant(self, peer: str, wanted: Wanted, grant: Grant, have: Timestamp, now: float) -> None:
        """A member has locked the key; or it has executed this very update before."""
        txn = self._running.get(wanted.txn)
        if txn is None or txn.round != wanted.round or txn.state not in (LOCKING, PREPARING):
            return
        txn.asked.discard(peer)
        if grant.ended:
            return
        if grant.expired:
            self._finish(txn, self._session_expired(txn), now)
            return
        if grant.superseded is not None:
            self._finish(txn, superseded(grant.superseded), now)
            return
        if grant.known is not None:
            known = (applied if grant.ok else not_applied)(grant.known, grant.after)
            self._finish_known(txn, known, now)
            return
        txn.grants[peer] = grant
        txn.seen[peer] = have
        self._advance(txn, now)

    def on_unanswered(self, peer: str, message: Prepare) -> None:
        """A Prepare did not get through: what it carried will be sent again with the next tick."""
        if message.view != self.context.view_name:
            return  # all of that view has ended
        self._has_answered(peer, message)
        if message.commits:
            self._told.pop(peer, None)
        for wanted in message.keys:
            txn = self._running.get(wanted.txn)
            if txn is not None and txn.round == wanted.round:
                txn.asked.discard(peer)

    def _advance(self, txn: _Transaction, now: float) -> None:
        """Go on as far as what has been heard allows."""
        lacks: Timestamp = {}
        waits = False
        if txn.state in (LOCKING, PREPARING) and len(txn.grants) == len(self.context.others()):
            if txn.state == LOCKING or not self._has_prepared(txn):
                txn.become(COMPARING)
            elif lacks := self._lacks(txn):
                self.state.hasten(lacks)
            elif not self.context.is_synced(txn.mark):
                waits = True
            else:
                self._commit(txn, now)
                return
        if txn.state == COMPARING:
            self._compare(txn, now)
            if txn.state == PREPARING:
                return  # the next round has begun, and has got here already
        state = self.state
        if txn.state == HOLDING and covers(state.told_have, txn.holding) and state.held_by_all(txn.holding):
            assert txn.answer is not None
            txn.settled = txn.op.verb != "write"  # a write that was executed before may have been replaced
            self._finish(txn, txn.answer, now)
        if lacks or waits or txn.state in (COMPARING, HOLDING):
            self._blocked[txn.number] = txn
        else:
            self._blocked.pop(txn.number, None)

    def _has_prepared(self, txn: _Transaction) -> bool:
        """Return True if all members have prepared the record, this one included."""
        mine = self.state.prepared.get(txn.op.key)
        return mine is not None and mine.record is txn.record and all(grant.prepared for grant in txn.grants.values())

    def _lacks(self, txn: _Transaction) -> Timestamp:
        """Return what the record depends on, if some member lacks any of it; empty if none does."""
        assert txn.record is not None
        prev = txn.record.prev
        return {} if not prev or self.state.held_by_all(prev) else prev

    def _commit(self, txn: _Transaction, now: float) -> None:
        """All members have prepared the record: it has a place in the stream from now on, and is visible."""
        assert self.context.serving, "nothing is committed while the view changes"
        assert txn.record is not None
        stream = self.context.commits
        record = replace(txn.record, seq=self.state.log.have.get(stream, 0) + 1)
        self.state.execute(record, now)
        if self.context.others():
            self._outcomes.append((record.seq, txn.number))
            if self.state.urgent_commit == record.seq:
                self.wants_flush = True
        txn.settled = True
        answer = write_answer(record)
        if txn.op.ledger and self.state.urgent_commit == record.seq:
            answer = Ok((), {**answer.object, "user_versions": user_versions(record)})
        self._end(txn, answer, now)

    def _compare(self, txn: _Transaction, now: float) -> None:
        """All writes of the key are held back everywhere: get the newest value, and test it."""
        state, op = self.state, txn.op
        if by := state.executed.superseded(op.id, op.epoch):
            self._finish(txn, superseded(by), now)
            return
        known = state.executed.answer(op.id) if op.id is not None else None
        if known is not None:
            self._finish_known(txn, known, now)
            return
        if op.id is not None and state.executed.expired(op.id):
            self._finish(txn, self._session_expired(txn), now)
            return
        bases = self._newest_of_all(txn, now)
        if bases is None:
            return
        if not covers(state.value_ts, op.after):
            state.fetch(op.after, now)
            return
        if op.verb == "write" and self.context.cannot_meet(op.concern):
            self._finish(txn, unknown_outcome(), now)
            return
        if self._applies(op):
            if why := update_refusal(state, op):
                self._finish(txn, Error(errors.STORAGE_FULL, (why,)), now)
            elif op.verb == "write" or self._may_send(txn, now):
                self._prepare(txn, bases, now)
            return
        txn.answer = _verdict(op, state.store, state.value_ts)
        if txn.answer is None:
            self._finish(txn, No() if op.compares else Error(errors.NO_SUCH_RECORD, (client_key(op.key),)), now)
            return
        txn.holding = self._dependencies(txn)
        txn.become(HOLDING)
        state.hasten(txn.holding)

    def _newest_of_all(self, txn: _Transaction, now: float) -> dict[str, Version] | None:
        """Return the newest version that any member has of each key; None while one is still being fetched."""
        state = self.state
        mine = {key: entry.version for key in txn.keys if (entry := state.store.newest(key)) is not None}
        bases = dict(mine)
        for peer, grant in txn.grants.items():
            for key, version in ((txn.op.key, grant.newest), *grant.more.items()):
                if version is not None and (key not in mine or mine[key] < version):
                    if not covers(state.value_ts, txn.seen[peer]):
                        state.fetch(txn.seen[peer], now)
                        return None
                    # what the peer has is applied here: it is a tombstone that is collected here
                    bases[key] = max(version, bases.get(key, version))
        if state.held and (lacking := [record.prev for record, _, _ in state.held_versions(txn.keys)]):
            state.fetch(merged(*lacking), now)
            return None
        return bases

    def _finish_known(self, txn: _Transaction, known: Reply, now: float) -> None:
        """The update was executed before. A write is answered again when as many hold it as its concern wants: all."""
        if (
            txn.op.verb != "write"
            or txn.out
            or all(self.context.holders_wanted(w.op.concern) == 1 for w in txn.waiters)
        ):
            self._finish(txn, known, now)
        else:
            after = after_of(known)
            live = {s: n for s, n in after.items() if self.context.member(incarnation_of(s)) is not None}
            txn.answer, txn.holding = known, live
            txn.become(HOLDING)
            self.state.fetch(live, now)
            self.state.hasten(live)
            self._advance(txn, now)

    def _session_expired(self, txn: _Transaction) -> Error:
        """A retry from long ago: its update was executed, and its answer is forgotten."""
        return Error(errors.SESSION_EXPIRED, (txn.op.id or "",))

    def _finish(self, txn: _Transaction, answer: Reply, now: float) -> None:
        """End a transaction that changes nothing: release the key, and reply.

        If members may have prepared a record, the reply waits until all have dropped it: whoever goes on without this
        node would commit it. They have dropped it where all hold the newer version that the reply reports.
        """
        if txn.state == RELEASING:
            return
        waits = txn.out and txn.state != HOLDING
        if not waits:
            self._note_refusal(txn, answer, now)
        if txn.state != QUEUED:
            self._release(txn, None if waits else answer)
        if waits:
            txn.become(RELEASING)
            txn.answer = answer
            self._blocked.pop(txn.number, None)
        else:
            self._end(txn, answer, now)

    def _note_refusal(self, txn: _Transaction, answer: Reply, now: float) -> None:
        if txn.op.id is not None and isinstance(answer, No):
            self.state.refuse(txn.op.id, txn.op.lowest, answer, now)

    def _end(self, txn: _Transaction, answer: Reply, now: float) -> None:
        """Reply to the clients; go on with the next transaction of the key."""
        # a record that was prepared is on all disks; where it stands in its stream may be written later
        mark = txn.mark if txn.state == PREPARING else None
        self._reply(txn, answer, mark, now)
        ready = self._dequeue(txn)
        if ready and txn.settled:
            ready = self._answer_next(ready, set(txn.keys), after_of(answer), mark, now)
        if ready and self.context.serving:  # else all begin anew in the next view
            self._starting += ready
            if len(self._starting) > len(ready):
                return  # `_start` is below on the stack, which would grow with the queue
            while self._starting:
                self._start(self._starting[0], now)
                self._starting.popleft()

    def _dequeue(self, txn: _Transaction) -> list[_Transaction]:
        """Take a transaction out of its queues; return those that now head all of theirs."""
        ready = []
        del self._open[txn]
        for key in txn.keys:
            queue = self._queues[key]
            was_first = queue[0] is txn
            queue.remove(txn)
            if not queue:
                del self._queues[key]
            elif was_first:
                queue[0].behind -= 1
                if not queue[0].behind:
                    ready.append(queue[0])
        return ready

    def _reply(self, txn: _Transaction, answer: Reply, mark: int | None, now: float) -> None:
        self.durations.add(max(0.0, now - txn.start_at))
        waiters, txn.waiters = txn.waiters, []
        for waiting in waiters:
            self.context.answer(waiting.token, self._by_concern(waiting, answer), mark, waiting.deadline)
        self._drop(txn)
        txn.become(ENDED)

    def _answer_next(
        self, ready: list[_Transaction], locked: set[str], after: Timestamp, mark: int | None, now: float
    ) -> list[_Transaction]:
        """Answer the next ones that change nothing and need only keys that are still `locked`; return the others.

        So of a crowd that updates one record each commit answers all who come too late, and they need no round.
        """
        left = []
        room = MAX_TURN
        while ready:
            txn = ready.pop()
            op = txn.op
            decided = room > 0 and locked.issuperset(txn.keys) and not self._applies(op) and self._is_new(op)
            answer = _verdict(op, self.state.store, after) if decided else None
            if answer is None:
                left.append(txn)
                continue
            ready += self._dequeue(txn)
            room -= max(map(len, reply_words(answer)), default=0)
            kept = op.id is not None and isinstance(answer, No)
            if kept:  # for retries: at all members, and on the disk before the client has it
                self._last = txn.number = self._last + 1
                self._note_refusal(txn, answer, now)
                self._tell_end(txn, answer)
            self._reply(txn, answer, None if kept else mark, now)
        return left

    def _by_concern(self, waiting: PendingRequest, answer: Reply) -> Reply:
        """The answer, which all members hold; not when more than all were to hold it.

        What is refused for lack of room may have another copy under way, for which there is room.
        """
        if isinstance(answer, Error) and answer.code == errors.STORAGE_FULL:
            return no_room(waiting, answer.words[0])
        if isinstance(answer, Ok) and waiting.op.verb == "write" and self.context.cannot_meet(waiting.op.concern):
            return unknown_outcome()
        return with_capacity(self.state, waiting.op, answer)

    def _drop(self, txn: _Transaction) -> None:
        self._running.pop(txn.number, None)
        self._blocked.pop(txn.number, None)
        if txn.op.id is not None and self._by_id.get(txn.op.id) is txn:
            del self._by_id[txn.op.id]

    def _release(self, txn: _Transaction, answer: Reply | None) -> None:
        """Unlock the key everywhere."""
        self.locks.unlock(txn.op.key, self.context.incarnation, txn.number)
        self._tell_end(txn, answer)

    def _tell_end(self, txn: _Transaction, answer: Reply | None) -> None:
        """Tell all members that a transaction has ended: they unlock its key, and note a `no` for retries."""
        words = reply_words(answer) if isinstance(answer, No) else None
        after = after_of(answer) if isinstance(answer, No) else {}
        if words and len(words[-1]) > SHORT:
            words = words[:1]
        peers = {m.component for m in self.context.others()}
        if peers:
            self._releases[txn.number] = (Ended(txn.number, txn.op.key, txn.op.id, words, after), peers, set())
            self.wants_flush = True

    def _send_releases(self, member: Member) -> None:
        peer = member.component
        released = []
        for ended, peers, asked in self._releases.values():
            if peer in peers and peer not in asked:
                asked.add(peer)
                released.append(ended)
        for some in batches(released, _bytes):
            self.context.send(member, Release(**self.context.stamp(), keys=tuple(some)))

    def on_released(self, peer: str, message: Release, arrived: bool, now: float) -> None:
        """The answer to a Release."""
        for ended in message.keys:
            pending = self._releases.get(ended.txn)
            if pending is None:
                continue
            _, peers, asked = pending
            asked.discard(peer)
            if arrived:
                peers.discard(peer)
                if not peers:
                    del self._releases[ended.txn]
                    txn = self._running.get(ended.txn)
                    if txn is not None and txn.state == RELEASING:
                        assert txn.answer is not None
                        self._note_refusal(txn, txn.answer, now)
                        self._end(txn, txn.answer, now)

    def supersede(self, run: str, epoch: Epoch, now: float) -> None:
        """End the open transactions of a run with lower epochs, but for those whose records are out."""
        # the first one last: when it ends, the next one begins
        for txn in [txn for txn in reversed(self._open) if not txn.out and _is_below(txn, run, epoch)]:
            self._finish(txn, superseded(epoch), now)

    @property
    def oldest(self) -> int:
        """The number below which all transactions of this home have ended."""
        return next(iter(self._running), self._last + 1)

    # --- what happens by itself -----------------------------------------------------------------

    def observe(self, now: float) -> None:
        """Follow what replication did: commits applied, states that have changed.

        Not while the view changes: what comes then is for all to begin the next view alike.
        """
        if not self.context.serving:
            return
        if self.state.committed:
            self.locks.observe()
        if self.state.changed:
            self._forget_outcomes()  # members confirm by heartbeats and gossip, too
            for txn in list(self._blocked.values()):
                self._advance(txn, now)

    @property
    def is_busy(self) -> bool:
        """True while a transaction is open, or a member may not know how one has ended."""
        return bool(self._open or self._releases or self._outcomes)

    def tick(self, now: float) -> None:
        """Start what was delayed, send again what did not get through, give up what is late."""
        for txn in list(self._running.values()):
            if txn.state == QUEUED:
                self._begin_rounds(txn, now)
            elif txn.number in self._blocked:
                self._advance(txn, now)
        for txn in list(self._open):
            self._give_up_late(txn, now)
        self.locks.give_up_late(now)
        if self._running or self._releases or self._outcomes:
            self._send(self._running.values(), again=True)
        self._last_at_tick = self._outcomes[-1][0] if self._outcomes else 0

    def tick_stopped(self, now: float) -> None:
        """While the view changes: nothing goes on, but what is late is answered."""
        for txn in self._open:
            for waiting in [w for w in txn.waiters if now >= w.deadline]:
                txn.waiters.remove(waiting)
                self.context.answer(waiting.token, unknown_outcome() if txn.lasts else too_late(waiting))
        self.locks.give_up_late(now)

    def waiting(self) -> list[PendingRequest]:
        """Who waits for the transactions here."""
        return [waiting for txn in self._open for waiting in txn.waiters]

    def _give_up_late(self, txn: _Transaction, now: float) -> None:
        late = [w for w in txn.waiters if now >= w.deadline]
        if not late:
            return
        if txn.lasts:
            for waiting in late:
                txn.waiters.remove(waiting)
                self.context.answer(waiting.token, unknown_outcome())
        elif len(late) == len(txn.waiters):
            first = txn.waiters.pop(0)
            for waiting in txn.waiters:
                self.context.answer(waiting.token, too_late(waiting))
            txn.waiters = [first]
            self._finish(txn, too_late(first), now)
        else:
            for waiting in late:
                txn.waiters.remove(waiting)
                self.context.answer(waiting.token, too_late(waiting))

    def give_back(self) -> list[PendingRequest]:
        """Stop all: nothing is locked, nothing runs. The operations that are not answered are given back.

        Those whose records are committed with the next view are answered by their ids, like retries.
        """
        again: list[PendingRequest] = []
        for txn in self._open:
            for waiting in txn.waiters:
                waiting.passed_on = waiting.passed_on or txn.lasts
                again.append(waiting)
        again += self.locks.give_back()
        for part in (self._queues, self._open, self._running, self._by_id, self._blocked, self._releases):
            part.clear()
        self._outcomes.clear()
        self._last_at_tick = 0
        self._yielding.clear()
        self._told.clear()
        self._telling.clear()
        self._gathered = []
        self.wants_flush = False
        return again

    @property
    def open(self) -> int:
        """Transactions that wait or run here."""
        return len(self._open)


def _verdict(op: ReplicaRequest, store: Store, after: Timestamp) -> Reply | None:
    """Return the answer to a read, or to an update that does not apply; None if its one key has no version at all."""
    if op.transaction is not None:
        return validate(op.transaction, store, after)
    newest = store.newest(op.key)
    if newest is None:
        return None
    if newest.value is None:
        return No((), {"after": after}) if op.compares else no_such_record(op.key, newest, after)
    if op.compares:
        return No((str(newest.version), newest.value), {"after": after})
    return Ok((newest.value, str(newest.version)), {"after": after})


def _is_below(txn: _Transaction, run: str, epoch: Epoch) -> bool:
    return txn.op.id is not None and split(txn.op.id)[0] == run and txn.op.epoch < epoch


def _bytes(item: Wanted | Ended) -> int:
    if isinstance(item, Wanted) and item.record is not None:
        return 100 + bytes_of(item.record)
    texts = item.answer if isinstance(item, Ended) else item.more
    return 100 + len(item.key) + len(item.id or "") + sum(map(len, texts or ()))
