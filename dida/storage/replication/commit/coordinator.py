"""The coordinator of two-phase commit, for compare-and-swap, multi-key commits and linearizable reads. The member that
coordinates a key's transactions is the key's *home*.

A key's transactions queue at its home. One usually takes a single round:

1. If the newest version at the home has the expected value, the home sends every member `prepare` with the new record.
2. Each member locks the key, which makes plain writes of it wait. It prepares the record, which is its vote for the
   commit, unless it knows a newer version (`participant`).
3. **The transaction is committed when every member has prepared the record and has what it depends on, and the home's
   own vote is on its disk** (`_advance`). The home appends it to its stream of commits, and replies to the client.
4. The members hear of that with the home's next message (`outcomes`). They log the record and unlock the key.

If a member knows a newer version, the home fetches it and compares again under the same locks, in another round. Reads
that need the newest version, and updates that may be retries, begin with a round of locks alone. A `commit` takes the
same steps with several keys in one record. `transaction` has all the states.

Every member has the record before anybody sees it. So if the home dies, the survivors need not wait for it: the next
view commits exactly the records that all of them have prepared (`dida.storage.replication.views.view_change`).

Source: two-phase commit (Gray, 1978), with one coordinator per key. docs/contributors/replication.md has the reasons.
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
from dida.storage.replication.commit.outcomes import CommitNotices, Releases
from dida.storage.replication.commit.participant import MAX_QUEUE, Locks
from dida.storage.replication.commit.queues import TransactionQueues
from dida.storage.replication.commit.transaction import (
    COMPARING,
    ENDED,
    HOLDING,
    LOCKING,
    PREPARING,
    QUEUED,
    RELEASING,
    OpenTransaction,
)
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

MAX_REPLY_BATCH_CHARACTERS = 8 * 2**20
"""The limit on the total length of the values in one batch of replies to queued transactions.

A larger batch would delay heartbeats for too long.
"""
SHORT = 1000
"""The maximum length of a record's value that is sent to the members when a transaction aborts.

A longer value is left out of the `release` message, and each member looks it up in its own store.
"""


@define
class Coordinator:
    """Runs the transactions whose keys have this replica as their home.

    A view change drops them all, but their numbering continues.
    """

    context: ReplicaContext
    state: ReplicaState
    locks: Locks
    wants_flush: bool = False
    """True if there are messages to send. `flush` sends them in batches, so that transactions share messages."""
    durations: Durations = Factory(Durations)
    """A histogram of transaction latencies in seconds, measured from `start_at` to the reply."""
    _queues: TransactionQueues = Factory(TransactionQueues)
    _notices: CommitNotices = Factory(lambda self: CommitNotices(self.context, self.state.table), takes_self=True)
    _releases: Releases = Factory(Releases)
    _last: int = 0
    """The number of the last transaction that has started."""
    _running: dict[int, OpenTransaction] = Factory(dict)
    """The transactions that have started, by number."""
    _blocked: dict[int, OpenTransaction] = Factory(dict)
    """The transactions that need no more votes but cannot finish yet.

    Each waits for the gossip delay to end, or for updates to reach this node, another member, or the disk.
    """
    _gathered: list[OpenTransaction] = Factory(list)
    """The transactions whose `prepare` requests go out at the next flush."""
    _yielding: list[OpenTransaction] = Factory(list)
    """The transactions that briefly wait so that plain writes of their keys can go first.

    These writes were queued behind the previous lock, and might otherwise starve.
    """
    _starting: deque[OpenTransaction] = Factory(deque)
    """The transaction that is being started, followed by those that have become ready meanwhile."""

    # --- the first phase ------------------------------------------------------------------------

    def begin(self, waiting: PendingRequest, now: float) -> None:
        """Queue a request whose keys have this replica as their home."""
        op = waiting.op
        same = self._queues.by_id.get(op.id) if op.id is not None else None
        if same is not None and same.op.epoch == op.epoch:
            same.waiters.append(waiting)
            return

        executed = self.state.executed
        if op.id is not None and executed.full and executed.answer(op.id) is None and not op.ledger:
            self.context.answer(waiting.token, refused(waiting, TOO_MANY_ANSWERS))
            return
        keys = op.transaction.keys if op.transaction is not None else (op.key,)
        if self._queues.open and (refusal := self._refusal_to_queue(waiting, keys)) is not None:
            self.context.answer(waiting.token, refusal)
            return

        is_delayed = op.compares and not (op.ledger or op.read_only) and bool(self.context.others())
        start_at = now + (self.context.config.gossip_delay if is_delayed else 0)
        txn = OpenTransaction(op, [waiting], start_at, keys)
        if self._queues.add(txn):
            self._start(txn, now)

    def _refusal_to_queue(self, waiting: PendingRequest, keys: tuple[str, ...]) -> Reply | None:
        """Return the reply that refuses to queue a request, or None if it may be queued.

        A request is refused if the queue of one of its keys is full. A commit from the scheduler is also refused if it
        would have to wait for a user's key.
        """
        lengths, transaction = self._queues.lengths(keys), waiting.op.transaction
        if not lengths:
            return None
        if transaction and (locked := [key for key in transaction.user_keys if key in lengths]):
            return in_the_way(locked)
        if max(lengths.values()) >= MAX_QUEUE:
            return refused(waiting, f"{MAX_QUEUE} operations are already queued for this key: try again later")
        return None

    def _start(self, txn: OpenTransaction, now: float) -> None:
        self._last += 1
        txn.number = self._last
        self._running[txn.number] = txn
        if self.locks.has_writes_waiting(txn.keys):
            self._yielding.append(txn)
        else:
            self._begin_rounds(txn, now)

    def after_writes(self, now: float) -> None:
        """Start the transactions that were held back so that waiting plain writes could go first."""
        yielding, self._yielding = self._yielding, []
        for txn in yielding:
            if txn.state == QUEUED and self.context.serving:
                self._begin_rounds(txn, now)

    def _begin_rounds(self, txn: OpenTransaction, now: float) -> None:
        """Start a transaction's first round of messages.

        If the update seems likely to succeed, the round proposes it, once the gossip delay is over. Otherwise, the
        round only locks the keys.
        """
        if not self._seems_to_apply(txn):
            txn.become(LOCKING)
            self._send_round(txn, now)
        elif self._may_send(txn, now):
            self._prepare(txn, self.state.newest_logged(txn.keys), now)

    def _may_send(self, txn: OpenTransaction, now: float) -> bool:
        return now >= txn.start_at or self.context.leaves

    def _seems_to_apply(self, txn: OpenTransaction) -> bool:
        """Return True if a conditional update would succeed, judging only by this node's state.

        Return False if it may be a retry, or if this node has yet to apply updates that it needs.
        """
        op, state = txn.op, self.state
        if not (op.compares and self._applies(op) and self._is_new(op)) or update_refusal(state, op):
            return False
        return not (state.held.records and any(state.held_versions(txn.keys)))

    def _applies(self, op: ReplicaRequest) -> bool:
        """Return True if the request would write something, judging by the newest versions at this node."""
        if op.transaction is not None:
            return not op.read_only and not stale_keys(op.transaction, self.state.store)
        return op.verb == "write" or (op.compares and op.applies_to(self.state.store.newest(op.key)))

    def _dependencies(self, txn: OpenTransaction) -> Timestamp:
        """Return the timestamp that a member must reach to have the newest versions of a transaction's keys."""
        needed: Timestamp = {}
        for newest in self.state.store.newest_of(txn.keys).values():
            if newest.ts:
                merge_into(needed, newest.ts)
        return needed

    def _is_new(self, op: ReplicaRequest) -> bool:
        """Return True if `op` can be decided without asking the other members whether it is a duplicate.

        It must be certain that no member has executed `op` before. This node must also have applied all updates that
        the client has seen.
        """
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

    def _prepare(self, txn: OpenTransaction, bases: Mapping[str, Version], now: float) -> None:
        """Build the update's record, and ask all members to prepare it.

        `bases` maps each key to the version being replaced. That version may be a tombstone that this node has already
        garbage-collected.
        """
        assert self.context.serving, "nothing is prepared while the view changes"
        op, state = txn.op, self.state
        rows = rows_of(op.transaction, state.store, bases, state.tombstones) if op.transaction is not None else ()
        txn.base = bases.get(op.key)
        txn.record = Record(
            self.context.commits,
            0,
            merged(self._dependencies(txn), op.after),
            op.key,
            0 if rows else state.tombstones.next_number(state.store, op.key, txn.base),
            self.context.me.replica,
            op.value,
            op.id,
            op.lowest,
            op.journal,
            rows,
        )
        txn.was_sent = bool(self.context.others())
        txn.become(PREPARING)
        self._send_round(txn, now)

    def _send_round(self, txn: OpenTransaction, now: float) -> None:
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

    def _wanted(self, txn: OpenTransaction) -> Wanted:
        op = txn.op
        if txn.state == PREPARING:
            return Wanted(txn.number, op.key, txn.round, None, FIRST, txn.base, txn.record)
        return Wanted(txn.number, op.key, txn.round, op.id, op.epoch, more=txn.keys[1:])

    def flush(self) -> None:
        """Send each member the requests and outcomes batched since the last flush, usually in a single message."""
        self._send(self._gathered)

    def _send(self, gathered: Collection[OpenTransaction], is_tick: bool = False) -> None:
        for member in self.context.others():
            self._send_releases(member)
            self._send_rounds(member, gathered)
            if self._notices.needs_message(member.incarnation, self.state.sender.urgent_commit, is_tick):
                self._send_prepare(member, ())
        self._gathered = []
        self.wants_flush = False

    def _send_rounds(self, member: Member, gathered: Collection[OpenTransaction]) -> None:
        peer = member.incarnation
        wanted = []
        needed: Timestamp = {}
        for txn in gathered:
            if txn.state in (LOCKING, PREPARING) and peer not in txn.asked and peer not in txn.grants:
                txn.asked.add(peer)
                wanted.append(self._wanted(txn))
                if txn.record is not None:
                    merge_into(needed, txn.record.prev)
        needed.pop(self.context.commits, None)  # the message announces those anyway
        ranges = self.state.log.since(self.state.table.known[peer], needed) if needed else ()
        for some in batches(wanted, _bytes):
            self._send_prepare(member, tuple(some), ranges)
            ranges = ()

    def _send_prepare(self, member: Member, keys: tuple[Wanted, ...], ranges: tuple[Range, ...] = ()) -> None:
        """Ask a member to lock and prepare these keys, and announce the commits that it lacks."""
        base = self._notices.confirmed_by(member.incarnation)
        commits = self._notices.announce(member.incarnation, base)
        message = Prepare(
            **self.context.stamp(),
            base=base,
            commits=commits,
            keys=keys,
            ranges=ranges,
            have=self.state.table.advertised_ts if commits else {},
            oldest=self.oldest,
        )
        self.context.send(member, message)

    def on_prepared(self, peer: str, message: Prepare, granted: Granted, now: float) -> None:
        """Process a member's votes. Raises BadRequest if they do not fit the message."""
        if len(granted.grants) != len(message.keys):
            raise BadRequest(f"{len(granted.grants)} grants for {len(message.keys)} keys")
        self._notices.on_answered(peer, message)
        self.state.confirm(peer, granted.have)
        self._notices.forget_confirmed()
        for wanted, grant in zip(message.keys, granted.grants, strict=True):
            self._take_grant(peer, wanted, grant, granted.have, now)
        if self._notices.is_untold(peer, self.state.sender.urgent_commit):
            self.wants_flush = True

    def _take_grant(self, peer: str, wanted: Wanted, grant: Grant, have: Timestamp, now: float) -> None:
        """Count a member's vote on a transaction.

        The transaction ends instead if the member reports that the update was already executed, that its session has
        expired, or that a newer execution has taken over its run.
        """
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
        """Have the next tick repeat a `prepare` that has got no reply."""
        if message.view != self.context.view_name:
            return  # all of that view has ended
        self._notices.on_lost(peer, message)
        for wanted in message.keys:
            txn = self._running.get(wanted.txn)
            if txn is not None and txn.round == wanted.round:
                txn.asked.discard(peer)

    def _advance(self, txn: OpenTransaction, now: float) -> None:
        """Move a transaction through its states until it ends or has to wait."""
        lacks: Timestamp = {}
        is_syncing = False
        if txn.state in (LOCKING, PREPARING) and len(txn.grants) == len(self.context.others()):
            if txn.state == LOCKING or not self._has_prepared(txn):
                txn.become(COMPARING)
            elif lacks := self._lacks(txn):
                self.state.sender.hasten(lacks)
            elif not self.context.is_synced(txn.mark):
                is_syncing = True
            else:
                self._commit(txn, now)
                return

        if txn.state == COMPARING:
            self._compare(txn, now)
            if txn.state == PREPARING:
                return  # the next round has begun, and has got here already
        state = self.state
        if (
            txn.state == HOLDING
            and covers(state.table.advertised_ts, txn.holding)
            and state.table.logged_by_all(txn.holding)
        ):
            assert txn.answer is not None
            txn.settled = txn.op.verb != "write"  # a write that was executed before may have been replaced
            self._finish(txn, txn.answer, now)
        if lacks or is_syncing or txn.state in (COMPARING, HOLDING):
            self._blocked[txn.number] = txn
        else:
            self._blocked.pop(txn.number, None)

    def _has_prepared(self, txn: OpenTransaction) -> bool:
        """Return True if all members have prepared the record, this one included."""
        mine = self.state.prepared.by_key.get(txn.op.key)
        return mine is not None and mine.record is txn.record and all(grant.prepared for grant in txn.grants.values())

    def _lacks(self, txn: OpenTransaction) -> Timestamp:
        """Return the dependencies of a transaction's record if some member lacks any of them, and otherwise {}."""
        assert txn.record is not None
        prev = txn.record.prev
        return {} if not prev or self.state.table.logged_by_all(prev) else prev

    # --- the decision ---------------------------------------------------------------------------

    def _commit(self, txn: OpenTransaction, now: float) -> None:
        """Commit a record that all members have prepared: give it its sequence number, apply it, and reply."""
        assert self.context.serving, "nothing is committed while the view changes"
        assert txn.record is not None
        stream = self.context.commits
        record = replace(txn.record, seq=self.state.log.have.get(stream, 0) + 1)
        self.state.execute(record, now)
        if self.context.others():
            self._notices.add(record.seq, txn.number)
            if self.state.sender.urgent_commit == record.seq:
                self.wants_flush = True
        txn.settled = True
        answer = write_answer(record)
        if txn.op.ledger and self.state.sender.urgent_commit == record.seq:
            answer = Ok((), {**answer.object, "user_versions": user_versions(record)})
        self._end(txn, answer, now)

    def _compare(self, txn: OpenTransaction, now: float) -> None:
        """Fetch the newest versions of a transaction's keys, and then prepare its update or decide its reply.

        The keys are locked at every member, so no newer version can appear.
        """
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
            state.fetcher.fetch(op.after, now)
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
        state.sender.hasten(txn.holding)

    def _newest_of_all(self, txn: OpenTransaction, now: float) -> dict[str, Version] | None:
        """Return the newest version of each of a transaction's keys among all members.

        If this node has not applied all these versions, fetch the missing updates and return None.
        """
        state = self.state
        mine = {key: entry.version for key in txn.keys if (entry := state.store.newest(key)) is not None}
        bases = dict(mine)
        for peer, grant in txn.grants.items():
            for key, version in ((txn.op.key, grant.newest), *grant.more.items()):
                if version is not None and (key not in mine or mine[key] < version):
                    if not covers(state.value_ts, txn.seen[peer]):
                        state.fetcher.fetch(txn.seen[peer], now)
                        return None
                    # what the peer has is applied here: it is a tombstone that is collected here
                    bases[key] = max(version, bases.get(key, version))
        if state.held.records and (lacking := [record.prev for record, _, _ in state.held_versions(txn.keys)]):
            state.fetcher.fetch(merged(*lacking), now)
            return None
        return bases

    def _finish_known(self, txn: OpenTransaction, known: Reply, now: float) -> None:
        """End a duplicate transaction with `known`, the reply that the original update got.

        If a write's write concern needs other members, the reply first waits until all members have the write. That
        wait is skipped if this transaction has already proposed its own record to them.
        """
        if (
            txn.op.verb != "write"
            or txn.was_sent
            or all(self.context.holders_wanted(w.op.concern) == 1 for w in txn.waiters)
        ):
            self._finish(txn, known, now)
        else:
            after = after_of(known)
            live = {s: n for s, n in after.items() if self.context.member(incarnation_of(s)) is not None}
            txn.answer, txn.holding = known, live
            txn.become(HOLDING)
            self.state.fetcher.fetch(live, now)
            self.state.sender.hasten(live)
            self._advance(txn, now)

    def _session_expired(self, txn: OpenTransaction) -> Error:
        """Return the `session-expired` error for a retried update whose original reply is no longer cached."""
        return Error(errors.SESSION_EXPIRED, (txn.op.id or "",))

    def _finish(self, txn: OpenTransaction, answer: Reply, now: float) -> None:
        """End a transaction without a commit: unlock its keys, and reply.

        If members may have prepared its record, the reply waits until all have dropped the record. Otherwise, they
        could remove this node and still commit the record.

        There is no such wait in state `HOLDING`. All members have then logged a newer version, which drops the record.
        """
        if txn.state == RELEASING:
            return
        waits = txn.was_sent and txn.state != HOLDING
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

    def _note_refusal(self, txn: OpenTransaction, answer: Reply, now: float) -> None:
        if txn.op.id is not None and isinstance(answer, No):
            self.state.refuse(txn.op.id, txn.op.lowest, answer, now)

    def _end(self, txn: OpenTransaction, answer: Reply, now: float) -> None:
        """Reply to a transaction's clients, and start the transactions that have waited for it."""
        # A committed record is on all disks already, so its reply need not wait until its place is written too.
        mark = txn.mark if txn.state == PREPARING else None
        self._reply(txn, answer, mark, now)
        ready = self._queues.remove(txn)
        if ready and txn.settled:
            ready = self._answer_next(ready, set(txn.keys), after_of(answer), mark, now)
        if ready and self.context.serving:  # otherwise they all begin again in the next view
            self._starting += ready
            if len(self._starting) > len(ready):
                return  # an outer call of this loop starts them, so the stack does not grow with the queue
            while self._starting:
                self._start(self._starting[0], now)
                self._starting.popleft()

    def _reply(self, txn: OpenTransaction, answer: Reply, mark: int | None, now: float) -> None:
        self.durations.add(max(0.0, now - txn.start_at))
        waiters, txn.waiters = txn.waiters, []
        for waiting in waiters:
            self.context.answer(waiting.token, self._by_concern(waiting, answer), mark, waiting.deadline)
        self._running.pop(txn.number, None)
        self._blocked.pop(txn.number, None)
        txn.become(ENDED)

    def _answer_next(
        self, ready: list[OpenTransaction], locked: set[str], after: Timestamp, mark: int | None, now: float
    ) -> list[OpenTransaction]:
        """Answer the `ready` transactions that need no votes from other members, and return those that must start.

        A transaction needs no votes if it writes nothing, cannot be a duplicate (`_is_new`), and uses only the keys in
        `locked`. So when many clients race to update one record, the losers are refused as soon as the winner commits.
        `MAX_REPLY_BATCH_CHARACTERS` limits these replies.
        """
        left = []
        room = MAX_REPLY_BATCH_CHARACTERS
        while ready:
            txn = ready.pop()
            op = txn.op
            decided = room > 0 and locked.issuperset(txn.keys) and not self._applies(op) and self._is_new(op)
            answer = _verdict(op, self.state.store, after) if decided else None
            if answer is None:
                left.append(txn)
                continue
            ready += self._queues.remove(txn)
            room -= max(map(len, reply_words(answer)), default=0)
            kept = op.id is not None and isinstance(answer, No)
            if kept:  # a retry must get the same refusal, from any member and after a restart
                self._last = txn.number = self._last + 1
                self._note_refusal(txn, answer, now)
                self._tell_end(txn, answer)
            self._reply(txn, answer, None if kept else mark, now)
        return left

    def _by_concern(self, waiting: PendingRequest, answer: Reply) -> Reply:
        """Return the reply that one waiting request gets for a transaction's `answer`.

        Two cases become `unknown-outcome`. One is a write whose write concern needs more members than there are. The
        other is a `storage-full` error while another copy of the request may still succeed.
        """
        if isinstance(answer, Error) and answer.code == errors.STORAGE_FULL:
            return no_room(waiting, answer.words[0])
        if isinstance(answer, Ok) and waiting.op.verb == "write" and self.context.cannot_meet(waiting.op.concern):
            return unknown_outcome()
        return with_capacity(self.state, waiting.op, answer)

    # --- ending without a commit ----------------------------------------------------------------

    def _release(self, txn: OpenTransaction, answer: Reply | None) -> None:
        """Unlock a transaction's keys here, and tell the other members to do so."""
        self.locks.unlock(txn.op.key, self.context.incarnation, txn.number)
        self._tell_end(txn, answer)

    def _tell_end(self, txn: OpenTransaction, answer: Reply | None) -> None:
        """Tell the other members that a transaction has ended without a commit, so that they unlock its keys.

        If `answer` is a refusal (`no`), they also cache it for retries.
        """
        words = reply_words(answer) if isinstance(answer, No) else None
        after = after_of(answer) if isinstance(answer, No) else {}
        if words and len(words[-1]) > SHORT:
            words = words[:1]
        peers = {m.incarnation for m in self.context.others()}
        if peers:
            self._releases.add(Ended(txn.number, txn.op.key, txn.op.id, words, after), peers)
            self.wants_flush = True

    def _send_releases(self, member: Member) -> None:
        for some in batches(self._releases.announce(member.incarnation), _bytes):
            self.context.send(member, Release(**self.context.stamp(), keys=tuple(some)))

    def on_released(self, peer: str, message: Release, arrived: bool, now: float) -> None:
        """Handle a member's reply to a `release` message, which announces aborted transactions.

        Once all members have confirmed an abort, send any client reply that was waiting for that.
        """
        for ended in message.keys:
            if not self._releases.on_reply(peer, ended.txn, arrived):
                continue
            txn = self._running.get(ended.txn)
            if txn is not None and txn.state == RELEASING:
                assert txn.answer is not None
                self._note_refusal(txn, txn.answer, now)
                self._end(txn, txn.answer, now)

    def supersede(self, run: str, epoch: Epoch, now: float) -> None:
        """Abort the open transactions of a run's older executions, whose epochs are below `epoch`.

        A transaction continues if its record has already been sent to the members.
        """
        # The oldest goes last, because its end would start the next one.
        for txn in [
            txn for txn in reversed(list(self._queues.open)) if not txn.was_sent and _is_below(txn, run, epoch)
        ]:
            self._finish(txn, superseded(epoch), now)

    @property
    def oldest(self) -> int:
        """The number of this node's oldest running transaction, or of the next one if none is running."""
        return next(iter(self._running), self._last + 1)

    # --- time, and views ------------------------------------------------------------------------

    def observe(self, now: float) -> None:
        """Unlock the keys of applied commits, and advance the transactions that were waiting for updates.

        Nothing is decided during a change of the view, since all members must begin the next one from the same state.
        """
        if not self.context.serving:
            return
        if self.state.committed:
            self.locks.observe()
        if self.state.changed:
            self._notices.forget_confirmed()  # members confirm by heartbeats and gossip, too
            for txn in list(self._blocked.values()):
                self._advance(txn, now)

    @property
    def is_busy(self) -> bool:
        """True while a transaction is open, or a member may not know how one has ended."""
        return bool(self._queues.open or self._releases.pending or self._notices.pending)

    def tick(self, now: float) -> None:
        """Start delayed transactions, repeat lost messages, and answer the requests whose deadline is over."""
        for txn in list(self._running.values()):
            if txn.state == QUEUED:
                self._begin_rounds(txn, now)
            elif txn.number in self._blocked:
                self._advance(txn, now)
        for txn in list(self._queues.open):
            self._give_up_late(txn, now)
        self.locks.give_up_late(now)
        if self._running or self._releases.pending or self._notices.pending:
            self._send(self._running.values(), is_tick=True)
        self._notices.on_tick()

    def tick_stopped(self, now: float) -> None:
        """Answer the requests whose deadline is over. This replaces `tick` while the view is changing."""
        for txn in self._queues.open:
            for waiting in [w for w in txn.waiters if now >= w.deadline]:
                txn.waiters.remove(waiting)
                self.context.answer(waiting.token, unknown_outcome() if txn.is_in_doubt else too_late(waiting))
        self.locks.give_up_late(now)

    def waiting(self) -> list[PendingRequest]:
        """Return the requests that wait for a transaction here."""
        return [waiting for txn in self._queues.open for waiting in txn.waiters]

    def _give_up_late(self, txn: OpenTransaction, now: float) -> None:
        late = [w for w in txn.waiters if now >= w.deadline]
        if not late:
            return
        if txn.is_in_doubt:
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
        """Drop all transactions and locks after a membership change, and return the unanswered requests.

        The caller retries these requests. If the membership change has committed one of them, the retry finds the
        cached reply by the request's id.
        """
        again: list[PendingRequest] = []
        for txn in self._queues.open:
            for waiting in txn.waiters:
                waiting.passed_on = waiting.passed_on or txn.is_in_doubt
                again.append(waiting)
        again += self.locks.give_back()
        for part in (self._queues, self._notices, self._releases, self._running, self._blocked, self._yielding):
            part.clear()
        self._gathered = []
        self.wants_flush = False
        return again

    @property
    def open(self) -> int:
        """The number of transactions that are queued or running here."""
        return len(self._queues.open)


def _verdict(op: ReplicaRequest, store: Store, after: Timestamp) -> Reply | None:
    """Return the reply to a read, or to an update whose condition fails.

    Return None for a single-key request if the store has no version of that key.
    """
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


def _is_below(txn: OpenTransaction, run: str, epoch: Epoch) -> bool:
    return txn.op.id is not None and split(txn.op.id)[0] == run and txn.op.epoch < epoch


def _bytes(item: Wanted | Ended) -> int:
    if isinstance(item, Wanted) and item.record is not None:
        return 100 + bytes_of(item.record)
    texts = item.answer if isinstance(item, Ended) else item.more
    return 100 + len(item.key) + len(item.id or "") + sum(map(len, texts or ()))
