"""The replicated state of one replica: it logs updates, queues them for the disk, and applies them. A *view* is the
group's agreed member list, and a *stream* is a numbered sequence of one member's updates.

An update's `prev` says what it depends on. It is held back until `value_ts` covers `prev`, or a new view begins. Once
every member has it on disk, it is truncated from the log. A new view is a barrier: all its members begin with exactly
the same updates applied.

This class owns these steps, and the entries on disk that record them. Its parts each keep one invariant, and never call
back: `records` has the store, the log and the tables, and `gossip` decides what is sent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from operator import methodcaller

from attrs import define, field
from msgspec.structs import replace

from dida.base.timestamps import Timestamp, covers
from dida.base.versions import Version
from dida.protocols.replication.gossip import Fetch, Gossip
from dida.protocols.replication.keys import HEARTBEAT_ROWS, LEDGER
from dida.protocols.replication.records import Prepared, PreparedId, Range, Record
from dida.protocols.replication.views import View
from dida.protocols.wire.messages import Epoch, Journal, No, Ok
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.entries import (
    Collected,
    Committed,
    Dropped,
    FencedRun,
    Forgotten,
    Held,
    Logged,
    Refused,
    Truncated,
)
from dida.storage.replication.base.streams import commit_stream, incarnation_of, is_commit
from dida.storage.replication.gossip import Fetcher, GossipSender, TimestampTable
from dida.storage.replication.records.changes import Recent
from dida.storage.replication.records.executed import ReplyCache, after_of, answered, reply_words
from dida.storage.replication.records.hold_back import HoldBackQueue
from dida.storage.replication.records.log import Log, Place
from dida.storage.replication.records.prepared import PreparedTable
from dida.storage.replication.records.store import Entry, Store
from dida.storage.replication.records.stream_ends import StreamEnds
from dida.storage.replication.records.tombstones import Tombstones, safe_ledger_tombstones
from dida.storage.replication.records.transactions import committed_versions

MAX_CHANGED = 100_000
"""The most changed keys that are remembered for a former member. Beyond that, it gets a whole snapshot."""
TRUNCATION_ENTRY_RECORDS = 100
"""The number of truncated records after which a `Truncated` entry is written, so that a restart can drop them too."""
TRUNCATION_ENTRY_BYTES = 2**20
"""How many bytes of records are truncated in memory before the on-disk log gets a `Truncated` entry.

Until that entry is written, every checkpoint rewrites these records.
"""

_is_ledger_key = methodcaller("startswith", LEDGER)


@define
class ReplicaState:
    """Everything that a replica has in common with the other members."""

    context: ReplicaContext
    store: Store
    executed: ReplyCache
    log: Log = field(factory=Log)
    held: HoldBackQueue = field(factory=HoldBackQueue)
    prepared: PreparedTable = field(factory=PreparedTable)
    tombstones: Tombstones = field(factory=Tombstones)
    stream_ends: StreamEnds = field(factory=StreamEnds)
    recent: Recent = field(factory=Recent)
    """The newest updates, for clients that wait for changes."""
    table: TimestampTable = field(init=False)
    sender: GossipSender = field(init=False)
    fetcher: Fetcher = field(init=False)

    value_ts: Timestamp = field(factory=dict)
    """The vector timestamp of the updates that are applied to the store.

    It has each stream's highest applied sequence number. Earlier updates of that stream may still be held back.
    """
    unsettled: dict[Place, Sequence[Entry]] = field(factory=dict)
    """The stored versions that some member may still lack, by the stream and sequence number of their update."""
    checked: dict[str, Timestamp] = field(factory=dict)
    """Maps each key to the last commit that checked the key's version without writing it.

    Later writes of the key depend on that commit. The entry is removed once all members have the commit.
    """
    away: dict[str, tuple[str, set[str]]] = field(factory=dict)
    """What former members have missed, so that they can catch up if they return with their disks.

    It maps the id of a member's data folder to the name of its last view, and the keys that may have changed since. A
    member is dropped once there are more than `MAX_CHANGED` such keys.
    """
    transactions: bool = False
    """True once this state has been in a view with transactions enabled.

    Software releases without transactions can no longer use the state.
    """
    has_references: bool = False
    """True once this object has logged a `Committed` entry, which refers to records instead of repeating them.

    It is False again after a restart, even if the on-disk log has such entries.
    """

    committed: list[Record] = field(factory=list)
    """The newly applied commits whose locks still have to be released. `Locks.observe` empties this list."""
    applied: list[Record] | None = None
    """An optional list to which each applied record is appended, for observers. Replication never reads it."""
    changed: bool = False
    """True if the state has changed in a way that may unblock a waiting request. `Replica` resets it."""
    _truncated: int = 0
    """The number of records that were truncated since the last `Truncated` entry."""
    _truncated_bytes: int = 0
    """The approximate size of the records that were truncated since the last `Truncated` entry."""

    def __attrs_post_init__(self) -> None:
        self.table = TimestampTable(self.context, self.log)
        self.sender = GossipSender(self.context, self.log, self.table)
        self.fetcher = Fetcher(self.context, self.log, self.table)

    def use_context(self, context: ReplicaContext) -> None:
        """Attach a state that was recovered from disk to the context of the running replica."""
        self.context = self.table.context = self.sender.context = self.fetcher.context = context

    @property
    def reply_ts(self) -> Timestamp:
        """The vector timestamp of the applied updates that a reply may reveal without waiting for the disk."""
        return self.value_ts if self.context.disk is None else self.context.disk.value_ts

    # --- logging and applying -------------------------------------------------------------------

    def next_record(
        self,
        stream: str,
        prev: Timestamp,
        key: str,
        number: int,
        replica: int,
        value: str | None,
        id: str | None = None,
        lowest: int = 0,
        journal: Journal | None = None,
    ) -> Record:
        """Return the next record of one of this replica's own streams."""
        seq = self.log.have.get(stream, 0) + 1
        return Record(stream, seq, prev, key, number, replica, value, id, lowest, journal)

    def execute(self, record: Record, now: float) -> None:
        """Log and apply a plain write or a commit of this replica. `write_answer` makes its reply."""
        if self.context.disk is not None:
            self._persist(record)
        if record.stream != self.context.me.incarnation and not all(map(_is_ledger_key, record.keys)):
            self.sender.on_urgent_commit(record.seq)
        self.log.append(record)
        self.prepared.on_logged(record)
        self._apply(record, now)

    def accept(self, ranges: Iterable[Range], now: float) -> None:
        """Log the records received from other replicas, and apply each one whose dependencies are applied.

        A record is ignored if it would leave a gap in its stream, or depends on a commit that is not logged here.
        """
        places: list[Place] = []
        waiting = list(ranges)
        while waiting:
            before = len(places)
            blocked = []
            for given in waiting:
                if new := self.log.accept(given):
                    places += self._hold(new)
                if given.base <= self.log.have.get(given.stream, 0) < given.base + len(given.records):
                    blocked.append(given)
            # The log takes no record before the commits that it depends on, which may be in a later range.
            waiting = blocked if len(places) > before else []

        self.held.review(places, self.value_ts)
        self._apply_ready(now)

    def _hold(self, records: tuple[Record, ...]) -> list[Place]:
        """Persist records that were just logged, and put them into the hold-back queue."""
        if self.context.disk is not None:
            self._persist(*records)
        for record in records:
            if self.prepared.by_key:
                self.prepared.on_logged(record)
        return self.held.add(records)

    def _persist(self, *records: Record) -> None:
        """Write records to the on-disk log.

        A commit of the scheduler's own data is usually on disk already, as a prepared record. If that holds for all
        `records`, only references to them are written.
        """
        assert self.context.disk is not None
        if records[0].rows and all(map(self._is_prepared_batch, records)):
            self.has_references = True
            self.context.disk.put(Committed(tuple([(record.key, record.seq) for record in records])))
            return
        prepared = self.prepared.by_key
        new = (r for r in records if (p := prepared.get(r.key)) is None or not p.record.is_same(r))
        self.context.disk.put(Logged(records), (key for record in new for key in record.keys))

    def _is_prepared_batch(self, record: Record) -> bool:
        """Return True if `record` commits the scheduler's own data, and is already stored as a prepared record.

        Both records must share the same `rows` object.
        """
        prepared = self.prepared.by_key.get(record.key)
        return prepared is not None and prepared.record.rows is record.rows and record.key.startswith(LEDGER)

    def apply_held(self, now: float) -> None:
        """Apply all held-back records whose dependencies are applied."""
        self.held.review_all(self.value_ts)
        self._apply_ready(now)

    def _apply_ready(self, now: float) -> None:
        while (record := self.held.pop_ready()) is not None:
            self._apply(record, now)
            self.held.on_applied(record.stream, self.value_ts)

    def _apply(self, record: Record, now: float) -> None:
        """Make a record visible, and remember its reply for retries."""
        is_heartbeat = False
        if record.rows:
            is_heartbeat = self._apply_rows(record)
        elif not record.note:
            entry = Entry(record.number, record.replica, record.value, record.id, record.ts)
            if self.store.put(record.key, entry):
                self.unsettled[(record.stream, record.seq)] = (entry,)
                self.recent.note(record, (record,), self.value_ts)
            if self.away:
                self._note_change(record.key)
        if record.id is not None:
            self.executed.note(record.id, record.lowest, write_answer(record), now, record.key, record.journal)

        # Its dependencies are in `value_ts` already, or it would still be held back.
        known = self.value_ts
        if known.get(record.stream, 0) < record.seq:
            self.value_ts = {**known, record.stream: record.seq}
        self.changed = True
        if is_commit(record.stream):
            self.committed.append(record)
            self.stream_ends.on_commit(record, is_heartbeat)
        if self.applied is not None:
            self.applied.append(record)

    def _apply_rows(self, record: Record) -> bool:
        """Store the rows of a multi-key commit. Return True if it touches only the scheduler's heartbeat rows."""
        ts, entries, stored = record.ts, [], []
        is_heartbeat = True
        for row in record.rows:
            if row.key not in HEARTBEAT_ROWS:
                is_heartbeat = False
            if not row.number:
                self.checked[row.key] = {record.stream: record.seq}
                continue
            entry = Entry(row.number, record.replica, row.value, None, ts)
            if row.key.startswith(LEDGER):
                if self.store.put_row(row.key, entry):
                    entries.append(entry)
            elif self.store.put(row.key, entry):
                entries.append(entry)
                stored.append(row)
            if self.away:
                self._note_change(row.key)

        self.unsettled[(record.stream, record.seq)] = entries
        if stored or not record.key.startswith(LEDGER):
            self.recent.note(record, stored, self.value_ts)
        return is_heartbeat

    def _note_change(self, key: str) -> None:
        for folder, (_, keys) in list(self.away.items()):
            keys.add(key)
            if len(keys) > MAX_CHANGED:
                del self.away[folder]

    # --- other changes that must survive a restart ----------------------------------------------

    def prepare(self, prepared: Prepared) -> int:
        """Store a prepared record.

        Return the number of the log entry that must be synced before this node's vote counts.
        """
        self.prepared.add(prepared)
        return self.context.disk.put(Held(prepared)) if self.context.disk is not None else 0

    def drop_prepared(self, *keys: str) -> None:
        """Drop the prepared records of transactions that end without an update.

        Each record is identified by its first key.
        """
        dropped = tuple(key for key in keys if self.prepared.remove(key))
        if dropped and self.context.disk is not None:
            self.context.disk.put(Dropped(dropped))

    def fence(self, run: str, epoch: Epoch, now: float) -> Epoch | None:
        """From now on, reject updates from the executions of `run` that are numbered below `epoch`.

        If a higher limit is already set, leave it unchanged and return it.
        """
        higher = self.executed.promise(run, epoch, now)
        if higher is None and self.context.disk is not None:
            self.context.disk.put(FencedRun(run, epoch))
        return higher

    def refuse(self, id: str, lowest: int, answer: No, now: float) -> None:
        """Remember that an update was answered with `no`, so that a retry gets the same answer."""
        self.executed.note(id, lowest, answer, now)
        if self.context.disk is not None:
            self.context.disk.put(Refused(id, lowest, reply_words(answer), after_of(answer)))

    def forget(self, sessions: Iterable[str]) -> None:
        """Drop the replies of sessions whose clients will retry nothing more."""
        names = tuple(sessions)
        for name in names:
            self.executed.forget(name)
        if self.context.disk is not None:
            self.context.disk.put(Forgotten(names))

    def collect(self, keys: tuple[str, ...]) -> None:
        """Remove the tombstones of these keys for good."""
        if not keys:
            return
        if self.context.disk is not None:
            self.context.disk.put(Collected(keys))
        self.tombstones.collect(self.store, keys)

    # --- versions that are not applied yet ------------------------------------------------------

    def value_of(self, key: str, version: Version) -> str | None:
        """Return the value of a version, even if it is held back or only prepared. Return None if it is not here."""
        entry = self.store.find(key, version)
        if entry is not None:
            return entry.value
        prepared = self.prepared.for_key(key)
        for record in (*([prepared.record] if prepared is not None else []), *self.held.records.values()):
            for write in record.writes:
                if write.key == key and Version(write.number, record.replica) == version:
                    return write.value
        return None

    def newest_logged(self, keys: Collection[str]) -> dict[str, Version]:
        """Return the newest version of each of these keys, even if it is held back."""
        found = {key: Version(entry.number, entry.replica) for key, entry in self.store.newest_of(keys).items()}
        if self.held.records:
            for _, key, version in self.held_versions(keys):
                if key not in found or found[key] < version:
                    found[key] = version
        return found

    def held_versions(self, keys: Collection[str]) -> Iterator[tuple[Record, str, Version]]:
        """Yield the held-back versions of these keys that are newer than the applied ones, with their records."""
        wanted = set(keys)
        for record in self.held.records.values():
            for write in record.writes:
                if write.key in wanted:
                    version, newest = Version(write.number, record.replica), self.store.newest(write.key)
                    if newest is None or newest.version < version:
                        yield record, write.key, version

    def unstable_keys(self) -> set[str]:
        """Return the keys of all updates that are logged or prepared here, and that not every member may have."""
        logged = (record for given in self.log.dump() for record in given.records)
        prepared = (each.record for each in self.prepared.by_key.values())
        return {key for record in (*logged, *self.held.records.values(), *prepared) for key in record.keys}

    # --- messages -------------------------------------------------------------------------------

    def confirm(self, peer: str, have: Mapping[str, int]) -> bool:
        """Record that a peer has the updates in `have`. Return True if that was not known before.

        In that case `changed` is set, since a request may be waiting for the peer. A peer that is not in `table` is
        ignored.
        """
        has_grown = self.table.confirm(peer, have)
        self.changed |= has_grown
        return has_grown

    def on_gossip(self, message: Gossip, now: float) -> Ok:
        """Accept a peer's updates, and reply with the timestamp of all that is now logged here."""
        self.accept(message.ranges, now)
        self.confirm(message.sender, message.have)
        return Ok((), {"have": self.log.have})

    def on_gossiped(self, peer: str, have: Timestamp | None, now: float) -> None:
        """Process the reply to a `gossip`. `have` is None if none has come."""
        has_grown = have is not None and self.confirm(peer, have)
        self.sender.on_reply(peer, have, has_grown, now)

    def on_fetch(self, message: Fetch, now: float) -> Ok:
        """Reply with the updates that a peer lacks, as far as they fit into one message."""
        self.confirm(message.sender, message.have)
        return Ok((), {"ranges": self.log.since(message.have, self.log.have), "have": self.log.have})

    def on_fetched(self, peer: str, ranges: tuple[Range, ...] | None, have: Timestamp | None, now: float) -> None:
        """Process the reply to a `fetch`. Both values are None if none has come."""
        if ranges is None or have is None:
            self.fetcher.on_lost(peer)
            return

        before = self.log.have
        self.accept(ranges, now)
        self.confirm(peer, have)
        is_partial = any(self.log.have.get(each.stream, 0) < have.get(each.stream, 0) for each in ranges)
        self.fetcher.on_reply(peer, is_partial and self.log.have is not before, now)
        self.changed = True

    # --- housekeeping ---------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Send the gossip that is due, truncate the log, and drop expired sessions and tombstones."""
        self.sender.tick(now)
        self.truncate()

        expired = self.executed.tick(now)
        if expired and self.context.disk is not None:
            self.context.disk.put(Forgotten(tuple(expired), ended=False))

        if self.store.deleted:
            self.tombstones.choose(self.store, self.table.known.values(), self._retention(now), now)
            self.collect(self.tombstones.take_safe(self.store, self.prepared, self.value_ts, now))
        if self.store.ledger_tombstones:
            self.collect(safe_ledger_tombstones(self.store))

    def is_busy(self, now: float) -> bool:
        """Return True while there are updates to send or tombstones to collect."""
        if self.store.ledger_tombstones or self.sender.is_busy:
            return True
        return bool(self.store.deleted) and self.tombstones.is_due(self._retention(now), now)

    def _retention(self, now: float) -> float:
        return self.tombstones.retention(self.executed.ttl, self.context.config.gossip_delay, now)

    def truncate(self) -> None:
        """Drop the records from the log that are applied here, and that every member and every joiner has synced."""
        all_known = [self.table.synced_at(peer) for peer in self.table.known]
        mine = self.table.synced_ts
        for stream in self.log.streams():
            stable = min([mine.get(stream, 0), *(known.get(stream, 0) for known in all_known)])
            first_held = min((seq for s, seq in self.held.records if s == stream), default=stable + 1)
            self._truncate(stream, min(stable, first_held - 1))

        is_entry_due = self._truncated >= TRUNCATION_ENTRY_RECORDS or self._truncated_bytes >= TRUNCATION_ENTRY_BYTES
        if self.context.disk is not None and is_entry_due:
            self._truncated = self._truncated_bytes = 0
            self.context.disk.put(Truncated({stream: self.log.truncated(stream) for stream in self.log.have}))

    def truncate_again(self, upto: Timestamp) -> None:
        """Replay a `Truncated` entry during recovery."""
        for stream, count in upto.items():
            self._truncate(stream, count)

    def _truncate(self, stream: str, upto: int) -> None:
        """Drop a stream's records up to `upto` from the log.

        Every member has them, so later updates need not name them as dependencies.
        """
        bytes_before = self.log.bytes
        records = self.log.truncate(stream, upto)
        self._truncated_bytes += bytes_before - self.log.bytes

        for record in records:
            self._truncated += 1
            for entry in self.unsettled.pop((stream, record.seq), ()):
                entry.ts = None
            for row in record.rows:
                if not row.number and self.checked.get(row.key) == {stream: record.seq}:
                    del self.checked[row.key]

    def forget_dependencies(self) -> None:
        """Stop tracking the dependencies of applied updates, because all members have those updates."""
        for entries in self.unsettled.values():
            for entry in entries:
                entry.ts = None
        self.unsettled.clear()
        self.checked.clear()

    # --- a new view -----------------------------------------------------------------------------

    def stands_at(self, base: Timestamp, found: Collection[PreparedId]) -> bool:
        """Return True if committing the prepared records in `found` would bring this replica exactly to `base`.

        A stream that has ended counts with its final length. This matters when two competing views are both installed.
        The first never serves clients, but may end a stream that is still alive in the second. This replica still has
        that stream's records. Once the second view is installed, the stream grows again, and the log has its true
        length.
        """
        if not set(self.prepared.ids()).issuperset(found):
            return False

        final_counts = self.stream_ends.final_counts
        streams = [commit_stream(each.home) for each in found]
        ended = {stream: final_counts[stream] for stream in streams if stream in final_counts}
        have = with_found({**ended, **self.log.have}, found)
        cut = {s: n for s, n in base.items() if s not in have and final_counts.get(s) == n}
        return {**have, **cut} == base

    def track_absent(self, old: View | None, view: View) -> None:
        """Start tracking which keys change, for each member of `old` that has a disk and is not in the new `view`.

        If such a member returns with its disk, it may not need a whole snapshot. Tracking stops for members that are
        back.
        """
        present = {member.folder for member in view.members}
        for folder in present.intersection(self.away):
            del self.away[folder]

        if old is not None and (gone := [m.folder for m in old.members if m.folder not in present]):
            unstable = self.unstable_keys()
            self.away.update({folder: (old.name, set(unstable)) for folder in gone if folder})

    def install_view(
        self,
        base: Timestamp,
        found: Sequence[PreparedId],
        live: Iterable[str],
        stayed: Collection[str],
        now: float,
        keep: bool = False,
    ) -> None:
        """Begin a new view with the members `live`. Each of them has exactly the updates of `base`.

        `stayed` are the members that were also in the previous view. The prepared records in `found` are committed. The
        other prepared records are dropped, unless `keep` is True. That flag means that a competing view change with a
        higher ballot may need them.

        Afterwards the log is empty, and neither `log.have` nor `value_ts` names a removed member.
        """
        assert self.stands_at(base, found), "a view was installed on a replica that was not levelled"
        self._apply_all_held(base, now)
        self._commit_found(base, found, keep, now)

        alive = set(live)
        self.stream_ends.on_new_view(base, alive)
        kept = {s: n for s, n in base.items() if incarnation_of(s) in alive}
        self.recent.on_new_view(kept, self.stream_ends.final_counts)
        self.log.restart(kept)
        self.forget_dependencies()
        self.value_ts = dict(kept)

        self.table.on_new_view(kept, alive, stayed)
        self.sender.on_new_view(kept)
        self.fetcher.on_new_view()
        self.tombstones.on_new_view(due_since=now - self.executed.ttl)
        self.changed = True

    def _apply_all_held(self, base: Timestamp, now: float) -> None:
        """Apply all held-back records, even those whose dependencies were lost with a dead member.

        The exception is an update made by a run. If its dependencies were lost, it is dropped.
        """
        self.apply_held(now)
        for record in self.held.take_all():
            # An update of a run must not outlive what the run has seen and done before it, so it is dropped.
            if record.journal is None or covers(base, record.prev):
                self._apply(record, now)

    def _commit_found(self, base: Timestamp, found: Sequence[PreparedId], keep: bool, now: float) -> None:
        """Commit the prepared records that a view change has decided to commit (`found`).

        Their sequence numbers are chosen so that each stream reaches exactly the length given in `base`.
        """
        prepared = {each.name: each for each in self.prepared.by_key.values()}
        self.prepared.replace_all(each for name, each in prepared.items() if keep and name not in found)
        for count, name in enumerate(found):
            stream = commit_stream(name.home)
            seq = base[stream] - sum(later.home == name.home for later in found[count + 1 :])
            self._apply(replace(prepared[name].record, seq=seq), now)
            self.stream_ends.on_found(stream, seq)


def with_found(have: Mapping[str, int], found: Iterable[PreparedId]) -> Timestamp:
    """Return the timestamp `have`, advanced by one commit for each prepared record in `found`."""
    counted = dict(have)
    for each in found:
        stream = commit_stream(each.home)
        counted[stream] = counted.get(stream, 0) + 1
    return counted


def write_answer(record: Record) -> Ok:
    """Return the reply to an update, with its version and its timestamp."""
    if record.rows:
        return Ok((), {"versions": committed_versions(record), "after": record.ts})
    return answered((f"{record.number}.{record.replica}",), record.ts)
