"""Lazy replication: the store, the log of updates, and the gossip that makes all replicas equal.

Theory of operation. An update is a record in its replica's stream; `prev` says what it depends on. A record is applied
when `prev ≤ value_ts`, else held back. Each replica sends its own streams to each member, computed from the timestamp
table, that is from what the member confirmed. A record that every member confirmed is truncated. A record that is only
prepared is in no stream, and shown to nobody: it ends when a newer version of its key is logged, its commit included.
Installing a view is a barrier: all members then have, and have applied, exactly the same updates.

Source: Coulouris et al., "Distributed Systems", 18.4.1; Ladin, Liskov et al., "Providing High Availability Using Lazy
Replication" (1992). This module neither commits nor knows of failures. It is a little long because what is logged,
applied, prepared and sent is one state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush
from itertools import islice, takewhile
from operator import methodcaller

from attrs import define, field
from msgspec.structs import replace

from dida.base.timestamps import Timestamp, covers, merged
from dida.base.versions import Version
from dida.protocols.replication.gossip import Fetch, Gossip
from dida.protocols.replication.keys import HEARTBEAT_ROWS, LEDGER
from dida.protocols.replication.records import Prepared, PreparedId, Range, Record, Row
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
from dida.storage.replication.records.changes import Recent
from dida.storage.replication.records.executed import ReplyCache, after_of, answered, reply_words
from dida.storage.replication.records.log import Log, Place
from dida.storage.replication.records.store import Entry, Store
from dida.storage.replication.records.transactions import committed_versions

KEPT_FINAL_COUNTS = 4096
MAX_CHANGED = 100_000
"""Keys that are remembered for a former member that may come back."""
TRUNCATED = 100
"""Truncated records after which the log on disk says so: those are not read again after a restart."""
COLLECTED = 1000
"""The most deleted records that are forgotten at once."""
SHORT_RETENTION = 1.0
"""Seconds, beyond the gossip delay, that a deleted record is kept while memory is short."""
UNCONFIRMED = 0.25
"""The least seconds before a commit of the ledger is gossiped. A busy member is late, but has the record already."""
FETCH_AGAIN = 0.3
"""Time after which updates that a client waits for are fetched again, in seconds."""

_is_ledger_key = methodcaller("startswith", LEDGER)


@define
class ReplicaState:
    """The replicated state of one replica, and the gossip about it."""

    context: ReplicaContext
    store: Store
    executed: ReplyCache
    log: Log = field(factory=Log)
    value_ts: Timestamp = field(factory=dict)
    held: dict[Place, Record] = field(factory=dict)
    unsettled: dict[Place, Sequence[Entry]] = field(factory=dict)
    """Entries of the store that some member may lack, by the place of their record."""
    prepared: dict[str, Prepared] = field(factory=dict)
    """The records that are prepared here, each under its first key."""
    _prepared_rows: dict[str, tuple[Prepared, Row]] = field(factory=dict)
    """The multi-key ones, under each of their keys."""
    checked: dict[str, Timestamp] = field(factory=dict)
    """Key to the last commit that only checked it, while some member may lack that. Writes of the key depend on it."""
    transactions: bool = False
    """True once the state has been in a view with transactions: releases without them cannot use it."""
    has_references: bool = False
    """True once the log on disk has a `Committed` entry."""
    urgent_commit: int = 0
    """The last own commit with a user's key, which stays locked at a member until it is told."""
    table: dict[str, Timestamp] = field(factory=dict)
    """Member to what it has, at least."""
    committed: list[Record] = field(factory=list)
    """Commits that were applied since the owner looked last: they end transactions."""
    changed: bool = False
    """True if something has happened that a parked request may wait for."""
    final_counts: dict[str, int] = field(factory=dict)
    """Stream of a removed incarnation to how many of its updates survived; the newest ones."""
    before_heartbeats: Timestamp = field(factory=dict)
    """For each stream that ends with a scheduler's heartbeats, its length without them. Checkpoints lack this."""
    certain: Timestamp = field(factory=dict)
    """For each stream whose last commits were made without their coordinator, its length without them."""
    last_ids: dict[str, str] = field(factory=dict)
    """The id of each stream's last commit that is no heartbeat."""
    highest_deleted: int = 0
    """The highest number of a tombstone that is collected: the first version of a record has a higher one."""
    highest_deleted_row: int = 0
    """The same for the ledger, whose deletions must not show in users' version numbers."""
    version_floor: int = 0
    """New versions of users' records have higher numbers. Only a recovery sets it, to skip those of lost updates."""
    recent: Recent = field(factory=Recent)
    """The newest updates, for clients that wait for changes."""
    memory_short_until: float = float("-inf")
    """Until then deleted records are collected early."""
    _deleted: deque[tuple[float, str]] = field(factory=deque)
    """Deleted records, and since when."""
    _collecting: tuple[Timestamp, dict[str, Version]] = field(factory=lambda: ({}, {}))
    """Tombstones that are to be collected, and what must be applied here before that."""
    _lines: dict[str, list[tuple[int, Place]]] = field(factory=dict)
    """Stream to a heap of the held-back records that wait for it, by the count they need."""
    _hurried: Timestamp = field(factory=dict)
    """What a reply waits for until members have it: it is sent at once."""
    confirmed: bool = False
    """True if a member has more than when the write concerns were checked last."""
    early: dict[str, None] = field(factory=dict)
    """Members that are to have the newest updates now: the end of a run waits until two nodes have what it wrote."""
    _gossiping: dict[str, Timestamp] = field(factory=dict)
    """Members with gossip in flight, and how long the own streams were when it was sent."""
    _old_commits: int = 0
    """The own commits that are due for gossip. The coordinator is still announcing the newer ones."""
    _aging_commits: tuple[float, int] = (0.0, 0)
    """The time from which so many of them are due."""
    _push_next: set[str] = field(factory=set)
    """Members that are to have the newest updates as soon as they have replied."""
    _due: dict[str, float] = field(factory=dict)
    _confirmed_lasting: dict[str, Timestamp] = field(factory=dict)
    """Of lazy members: what they have synced."""
    away: dict[str, tuple[str, set[str]]] = field(factory=dict)
    """Data folder of a former member to the last view that it was in, and the keys that have changed since: if it comes
    back it gets those alone."""
    _truncated: int = 0
    """Records since the log on disk was last informed."""
    _fetching: dict[str, float] = field(factory=dict)
    _fetch_next: set[str] = field(factory=set)
    """Members that are to be asked again when they have replied: more is needed of them by now."""

    # --- updates of this replica ----------------------------------------------------------------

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
        """Return the next record of an own stream."""
        seq = self.log.have.get(stream, 0) + 1
        return Record(stream, seq, prev, key, number, replica, value, id, lowest, journal)

    def execute(self, record: Record, now: float) -> None:
        """Append an own plain write or commit, and apply it; its reply is `write_answer`."""
        if self.context.disk is not None:
            self._persist(record)
        if record.stream != self.context.me.component and not all(map(_is_ledger_key, record.keys)):
            self.urgent_commit = record.seq
        self.log.append(record)
        self._end_prepared(record)
        self._apply_commit_or_write(record, now)

    @property
    def told_have(self) -> Timestamp:
        """What others may hear that this replica has: what its disk has."""
        return self.log.have if self.context.disk is None else self.context.disk.have

    @property
    def told_ts(self) -> Timestamp:
        """The state to which a reply belongs that waits for nothing."""
        return self.value_ts if self.context.disk is None else self.context.disk.value_ts

    def _persist(self, *records: Record) -> None:
        """Have records on disk that are logged now. One that was prepared here is there already."""
        assert self.context.disk is not None
        if records[0].rows and all(map(self._is_prepared_batch, records)):
            self.has_references = True
            self.context.disk.put(Committed(tuple([(record.key, record.seq) for record in records])))
            return
        new = (r for r in records if (p := self.prepared.get(r.key)) is None or not p.record.is_same(r))
        self.context.disk.put(Logged(records), (key for record in new for key in record.keys))

    def _is_prepared_batch(self, record: Record) -> bool:
        """Return True for a commit of the ledger that was made from the very record that is prepared here."""
        prepared = self.prepared.get(record.key)
        return prepared is not None and prepared.record.rows is record.rows and record.key.startswith(LEDGER)

    def prepared_for(self, key: str) -> Prepared | None:
        """Return the prepared record that writes or checks a key."""
        found = self._prepared_rows.get(key)
        return found[0] if found is not None else self.prepared.get(key)

    def set_prepared(self, records: Iterable[Prepared]) -> None:
        """Replace all that is prepared, in memory only."""
        self.prepared, self._prepared_rows = {}, {}
        for each in records:
            self._add_prepared(each)

    def _add_prepared(self, prepared: Prepared) -> None:
        for key in prepared.record.keys if self.prepared else ():
            if (other := self.prepared_for(key)) is not None:
                self._remove_prepared(other.record.key)
        self.prepared[prepared.record.key] = prepared
        for row in prepared.record.rows:
            self._prepared_rows[row.key] = prepared, row

    def _remove_prepared(self, first_key: str) -> bool:
        prepared = self.prepared.pop(first_key, None)
        if not self.prepared:
            self._prepared_rows = {}
        elif prepared is not None:
            for row in prepared.record.rows:
                self._prepared_rows.pop(row.key, None)
        return prepared is not None

    def prepare(self, prepared: Prepared) -> int:
        """Keep a record that is prepared, in place of others of its keys; return the mark that it waits for."""
        self._add_prepared(prepared)
        return self.context.disk.put(Held(prepared)) if self.context.disk is not None else 0

    def fence(self, run: str, epoch: Epoch, now: float) -> Epoch | None:
        """Execute nothing more of a run in lower epochs. Return the epoch of its fence if that is higher."""
        by = self.executed.promise(run, epoch, now)
        if by is None and self.context.disk is not None:
            self.context.disk.put(FencedRun(run, epoch))
        return by

    def refuse(self, id: str, lowest: int, answer: No, now: float) -> None:
        """Remember that an updateif was answered `no`."""
        self.executed.note(id, lowest, answer, now)
        if self.context.disk is not None:
            self.context.disk.put(Refused(id, lowest, reply_words(answer), after_of(answer)))

    def forget(self, sessions: Iterable[str]) -> None:
        """End sessions: nobody retries their updates."""
        names = tuple(sessions)
        for name in names:
            self.executed.forget(name)
        if self.context.disk is not None:
            self.context.disk.put(Forgotten(names))

    def drop_prepared(self, *keys: str) -> None:
        """What is prepared for these keys ends without an update."""
        there = tuple(key for key in keys if self._remove_prepared(key))
        if there and self.context.disk is not None:
            self.context.disk.put(Dropped(there))

    def _end_prepared(self, record: Record) -> None:
        """A record is logged: what was prepared as that record, or in place of an older version, has ended."""
        prepared = self.prepared.get(record.key)
        if prepared is not None and prepared.record.is_same(record):
            self._remove_prepared(record.key)
        elif self.prepared:
            for write in record.writes:
                self._end_outdated(write.key, Version(write.number, record.replica))

    def _end_outdated(self, key: str, version: Version) -> None:
        if found := self._prepared_rows.get(key):
            if found[1].is_outdated_by(version):
                self._remove_prepared(found[0].record.key)
        elif (prepared := self.prepared.get(key)) and (prepared.base is None or prepared.base < version):
            self._remove_prepared(key)

    def _apply_rows(self, record: Record) -> bool:
        """Apply a multi-key commit, and return its `is_heartbeat`, which this loop finds at no extra cost."""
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

    def _apply(self, record: Record, now: float) -> bool:
        """Apply a record, and return True if it is a heartbeat."""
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
        known = self.value_ts
        if known.get(record.stream, 0) < record.seq:  # what it depends on is known: else it would be held back
            self.value_ts = {**known, record.stream: record.seq}
        self.changed = True
        return is_heartbeat

    def _note_change(self, key: str) -> None:
        for folder, (_, keys) in list(self.away.items()):
            keys.add(key)
            if len(keys) > MAX_CHANGED:
                del self.away[folder]

    def next_number(self, key: str, base: Version | None) -> int:
        """Return the number of the version after `base`: none is given twice, even after a deletion."""
        number = base.number if base is not None else 0
        if self.store.newest(key) is None:
            number = max(number, self.highest_deleted_row if key.startswith(LEDGER) else self.highest_deleted)
        if number < self.version_floor and not key.startswith(LEDGER):
            number = self.version_floor
        return number + 1

    def _collect_rows(self) -> None:
        """Forget the ledger's tombstones that all members have. Only commits write there, so nothing older can come."""
        settled = takewhile(lambda key: self.store.versions(key)[0].ts is None, self.store.ledger_tombstones)
        self.collect(tuple(islice(settled, COLLECTED)))

    def _retention(self, now: float) -> float:
        """Return the seconds for which a deleted record is kept."""
        if now < self.memory_short_until:
            return min(self.executed.ttl, SHORT_RETENTION + self.context.config.gossip_delay)
        return self.executed.ttl

    def _collect_deleted(self, now: float) -> None:
        """Forget deleted records for good, when nobody can have an older version that would come back.

        That is, when every member has had the tombstone for the ttl, on its disk if it has one, and what those wrote
        before they had it is applied here. While memory is short, a much shorter time replaces the ttl.
        """
        retention = self._retention(now)
        if self.store.deleted_lately:
            self._deleted.extend((now, key) for key in self.store.deleted_lately)
            self.store.deleted_lately.clear()
        needed, waiting = self._collecting
        if not waiting and self._deleted and now >= self._deleted[0][0] + retention:
            needed = {}
            for known in self.table.values():
                needed = merged(needed, known)
            while len(waiting) < COLLECTED and self._deleted and now >= self._deleted[0][0] + retention:
                _, key = self._deleted.popleft()
                newest = self.store.newest(key)
                if newest is not None and newest.value is None:
                    if newest.ts is None:
                        waiting[key] = newest.version
                    else:
                        self._deleted.append((now, key))
            self._collecting = (needed, waiting)
        if waiting and covers(self.value_ts, needed):
            keys = tuple(key for key, version in waiting.items() if self._is_newest(key, version))
            self._collecting = ({}, {})
            self._deleted.extend((now, key) for key in waiting if self.prepared_for(key) is not None)
            self.collect(keys)

    def _is_newest(self, key: str, version: Version) -> bool:
        newest = self.store.newest(key)
        return newest is not None and newest.version == version and self.prepared_for(key) is None

    def collect(self, keys: tuple[str, ...]) -> None:
        """Forget these deleted records, and that their numbers were used, but for the highest one."""
        if self.context.disk is not None and keys:
            self.context.disk.put(Collected(keys))
        for key in keys:
            newest = self.store.newest(key)
            if newest is None:
                continue
            if key.startswith(LEDGER):
                self.highest_deleted_row = max(self.highest_deleted_row, newest.number)
            else:
                self.highest_deleted = max(self.highest_deleted, newest.number)
            self.store.remove(key)

    def unsure(self) -> set[str]:
        """Return the keys of all updates here that some member may not have, or may have and this one lacks."""
        logged = (record for given in self.log.dump() for record in given.records)
        prepared = (each.record for each in self.prepared.values())
        return {key for record in (*logged, *self.held.values(), *prepared) for key in record.keys}

    # --- updates of others ----------------------------------------------------------------------

    def accept(self, ranges: Iterable[Range], now: float) -> None:
        """Log what continues the log, and apply what can be applied."""
        places: list[Place] = []
        waiting = list(ranges)
        while True:
            stopped = []
            before = len(places)
            for given in waiting:
                new = self.log.accept(given)
                if new and self.context.disk is not None:
                    self._persist(*new)
                for record in new:
                    place = (record.stream, record.seq)
                    places.append(place)
                    self.held[place] = record
                    if self.prepared:
                        self._end_prepared(record)
                if given.base <= self.log.have.get(given.stream, 0) < given.base + len(given.records):
                    stopped.append(given)
            if not stopped or len(places) == before:
                break
            waiting = stopped  # what they depend on may have come after them
        self.apply_held(now, places)

    def value_of(self, key: str, version: Version) -> str | None:
        """Return the value of a version, held-back and prepared ones included; None if it is not here."""
        entry = self.store.find(key, version)
        if entry is not None:
            return entry.value
        prepared = self.prepared_for(key)
        for record in (*([prepared.record] if prepared is not None else []), *self.held.values()):
            for write in record.writes:
                if write.key == key and Version(write.number, record.replica) == version:
                    return write.value
        return None

    def newest_logged(self, keys: Collection[str]) -> dict[str, Version]:
        """Return the newest version of each of these keys, held-back ones included."""
        found = {key: Version(entry.number, entry.replica) for key, entry in self.store.newest_of(keys).items()}
        for _, key, version in self.held_versions(keys) if self.held else ():
            if key not in found or found[key] < version:
                found[key] = version
        return found

    def held_versions(self, keys: Collection[str]) -> Iterator[tuple[Record, str, Version]]:
        """Yield the held-back versions of these keys that are newer than the applied ones, with their records."""
        wanted = set(keys)
        for record in self.held.values():
            for write in record.writes:
                if write.key in wanted:
                    version, newest = Version(write.number, record.replica), self.store.newest(write.key)
                    if newest is None or newest.version < version:
                        yield record, write.key, version

    def apply_held(self, now: float, places: Iterable[Place] | None = None) -> None:
        """Apply held-back records to a fixed point, ties by (stream, seq).

        Those at `places` are considered (None: all); each one that is applied may free others. A record waits for one
        of the streams that it lacks at a time, so a chain of updates takes time in proportion to its length.
        """
        if places is None:
            self._lines.clear()
            places = list(self.held)
        ready: list[Place] = []
        for place in places:
            self._line_up(place, ready)
        while ready:
            place = heappop(ready)
            record = self.held.pop(place, None)
            if record is None:
                continue  # it was lined up twice
            self._apply_commit_or_write(record, now)
            line = self._lines.get(place[0])
            while line and line[0][0] <= self.value_ts.get(place[0], 0):
                self._line_up(heappop(line)[1], ready)

    def _line_up(self, place: Place, ready: list[Place]) -> None:
        """Let the record at `place`, if it is held, wait for the first stream that it lacks, or be applied."""
        record = self.held.get(place)
        if record is None:
            return
        lacks = next(((s, n) for s, n in record.prev.items() if self.value_ts.get(s, 0) < n), None)
        if lacks is None:
            heappush(ready, place)
        else:
            heappush(self._lines.setdefault(lacks[0], []), (lacks[1], place))

    def _apply_commit_or_write(self, record: Record, now: float) -> None:
        is_heartbeat = self._apply(record, now)
        if not is_commit(record.stream):
            return
        self.committed.append(record)
        if is_heartbeat:
            self.before_heartbeats.setdefault(record.stream, record.seq - 1)
            return
        self.last_ids[record.stream] = record.id or ""
        if record.stream in self.before_heartbeats:
            del self.before_heartbeats[record.stream]

    # --- what members have ----------------------------------------------------------------------

    def confirm(self, incarnation: str, have: Mapping[str, int]) -> None:
        """Raise the entries of `incarnation` in the table to what it reports."""
        known = self.table.get(incarnation)
        if known is not None and not covers(known, have):
            self.table[incarnation] = merged(known, have)
            self.changed = self.confirmed = True

    def held_by_all(self, ts: Mapping[str, int]) -> bool:
        """Return True if every member has logged `ts`."""
        return all(covers(self.table[m.component], ts) for m in self.context.others())

    def held_everywhere(self) -> Timestamp:
        """Return what every member has, at least: the entry-wise minimum."""
        known = [self.table[m.component] for m in self.context.others()]
        least = {s: min([n, *(ts.get(s, 0) for ts in known)]) for s, n in self.told_have.items()}
        return {s: n for s, n in least.items() if n}

    def holders(self, record: Record) -> int:
        """Return how many other members have logged that record, and what it depends on of living incarnations."""
        stream, seq = record.stream, record.seq
        found = [known for m in self.context.others() if (known := self.table[m.component]).get(stream, 0) >= seq]
        if record.prev:
            prev = {s: n for s, n in record.prev.items() if self._lives(incarnation_of(s))}
            return sum(covers(known, prev) for known in found)
        return len(found)

    def _lives(self, incarnation: str) -> bool:
        return self.context.member(incarnation) is not None

    def truncate(self) -> None:
        """Truncate records that are applied here and confirmed by every member (and by nodes that join)."""
        all_known = [self.lasting_of(incarnation) for incarnation in self.table]
        mine = self.lasting
        for stream in self.log.streams():
            stable = min([mine.get(stream, 0), *(known.get(stream, 0) for known in all_known)])
            first_held = min((seq for s, seq in self.held if s == stream), default=stable + 1)
            self._truncate(stream, min(stable, first_held - 1))
        if self.context.disk is not None and self._truncated >= TRUNCATED:
            self._truncated = 0
            self.context.disk.put(Truncated({stream: self.log.truncated(stream) for stream in self.log.have}))

    @property
    def lasting(self) -> Timestamp:
        """What is here and would survive a loss of power, if there is a disk at all."""
        disk = self.context.disk
        return self.log.have if disk is None else disk.have if disk.lasting is None else disk.lasting

    def lasting_of(self, incarnation: str) -> Timestamp:
        """Return what another member has confirmed to have, and would have after a loss of power."""
        member = self.context.member(incarnation)
        return self._confirmed_lasting.get(incarnation, {}) if member and member.lazy else self.table[incarnation]

    def lasting_everywhere(self) -> Timestamp:
        """Return what every member would have after a loss of power; empty if all have all that they report."""
        members = (self.context.me, *self.context.others())
        if not any(member.lazy for member in members):
            return {}
        known = [self.lasting_of(m.component) for m in self.context.others()]
        return {s: min([n, *(ts.get(s, 0) for ts in known)]) for s, n in self.lasting.items()}

    def confirm_lasting(self, incarnation: str, lasting: Timestamp) -> None:
        """Note what a lazy member has reported to have synced."""
        if lasting:
            self._confirmed_lasting[incarnation] = merged(self._confirmed_lasting.get(incarnation, {}), lasting)

    def _truncate(self, stream: str, upto: int) -> None:
        for record in self.log.truncate(stream, upto):
            self._truncated += 1
            for entry in self.unsettled.pop((stream, record.seq), ()):
                entry.ts = None
            for row in record.rows:
                if not row.number and self.checked.get(row.key) == {stream: record.seq}:
                    del self.checked[row.key]

    def forget_dependencies(self) -> None:
        """Note that all members have everything that is applied here."""
        for entries in self.unsettled.values():
            for entry in entries:
                entry.ts = None
        self.unsettled.clear()
        self.checked.clear()

    def truncate_again(self, upto: Timestamp) -> None:
        """Truncate what was truncated when this was logged."""
        for stream, count in upto.items():
            self._truncate(stream, count)

    # --- gossip ---------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Send what is due; truncate the log; expire sessions."""
        delay = self.context.config.gossip_delay
        writes, commits = self.context.incarnation, self.context.commits
        due = {writes: self.log.have.get(writes, 0), commits: self._old_commits}
        if now >= self._aging_commits[0]:
            self._old_commits = self._aging_commits[1]
            self._aging_commits = now + UNCONFIRMED, self.log.have.get(commits, 0)
        self._old_commits = max(self._old_commits, self.urgent_commit)
        if self._hurried and self.held_by_all(self._hurried):
            self._hurried = {}
        for member in self.context.others():
            peer = member.component
            self._hurry(peer)
            if covers(self.table[peer], due):
                self._due.pop(peer, None)
            elif peer not in self._due:
                self._due[peer] = now + delay
                if delay == 0:
                    self.push(peer)
            elif now >= self._due[peer]:
                self.push(peer)
        self.truncate()
        expired = self.executed.tick(now)
        if expired and self.context.disk is not None:
            self.context.disk.put(Forgotten(tuple(expired), ended=False))
        if self.store.deleted:
            self._collect_deleted(now)
        if self.store.ledger_tombstones:
            self._collect_rows()

    def is_busy(self, now: float) -> bool:
        """Return True while there are updates to send or tombstones to collect."""
        if self._hurried or self.store.ledger_tombstones:
            return True
        if self.store.deleted and self._deleted and now >= self._deleted[0][0] + self._retention(now):
            return True
        return any(self._lacks(member.component) for member in self.context.others())

    def _lacks(self, peer: str) -> bool:
        known, have = self.table[peer], self.log.have
        return any(known.get(s, 0) < have.get(s, 0) for s in (self.context.incarnation, self.context.commits))

    def lag(self) -> dict[str, int]:
        """Return, by the id of each member that lacks any, how many updates of this replica it has not confirmed."""
        own = {stream: self.log.have.get(stream, 0) for stream in (self.context.incarnation, self.context.commits)}
        known = {member.id: self.table[member.component] for member in self.context.others()}
        lacking = {id: sum(max(0, n - ts.get(s, 0)) for s, n in own.items()) for id, ts in known.items()}
        return {id: number for id, number in lacking.items() if number}

    def push(self, peer: str, hurry: bool = False) -> None:
        """Send gossip to `peer` now: the own streams, and what a reply waits for; one message at a time."""
        if peer in self._gossiping:
            return
        own = {s: n for s, n in self.log.have.items() if incarnation_of(s) == self.context.incarnation}
        self._gossiping[peer] = own
        member = self.context.member(peer)
        assert member is not None
        ranges = self.log.since(self.table[peer], merged(self._hurried, own))
        self.context.send(member, Gossip(**self.context.stamp(), ranges=ranges, have=self.told_have, hurry=hurry))

    def hasten(self, ts: Mapping[str, int]) -> None:
        """Send this at once, whatever the gossip delay, until members have it, and sync it here: a reply waits."""
        if self.context.disk is not None:
            self.context.disk.wanted = self.context.disk.last
        live = {s: n for s, n in ts.items() if self._lives(incarnation_of(s))}
        if not covers(self._hurried, live):
            self._hurried = merged(self._hurried, live)
        for member in self.context.others():
            self._hurry(member.component)

    def push_early(self) -> None:
        """Send the members in `early` what they lack, where a message is under way after its reply."""
        early, self.early = self.early, {}
        for peer in early:
            if peer in self._gossiping:
                self._push_next.add(peer)
            elif peer in self.table and self._lacks(peer):
                self.push(peer, hurry=True)

    def _hurry(self, peer: str) -> None:
        """Send what replies wait for, if this node has any that `peer` has not confirmed."""
        if self._hurried and peer not in self._gossiping:
            known, have = self.table[peer], self.log.have
            if any(known.get(s, 0) < min(n, have.get(s, 0)) for s, n in self._hurried.items()):
                self.push(peer, hurry=True)

    def on_gossip(self, message: Gossip, now: float) -> Ok:
        """Log ranges that continue the log; the reply reports what is here now."""
        self.accept(message.ranges, now)
        self.confirm(message.sender, message.have)
        return Ok((), {"have": self.log.have})

    def on_gossiped(self, peer: str, have: Timestamp | None, now: float) -> None:
        """Process the reply to gossip; None: it did not get through."""
        sent = self._gossiping.pop(peer, {})
        if have is None or peer not in self.table:
            return
        before = self.table[peer]
        self.confirm(peer, have)
        if not self._lacks(peer):
            self._due.pop(peer, None)
        elif peer in self._push_next:
            self.push(peer, hurry=True)
        elif self.table[peer] is not before and not covers(have, sent) and now >= self._due.get(peer, now + 1):
            self.push(peer)  # more than one message holds is due
        self._push_next.discard(peer)
        self._hurry(peer)

    # --- fetching -------------------------------------------------------------------------------

    def fetch(self, wanted: Mapping[str, int], now: float) -> None:
        """Fetch what `wanted` covers and is not here, from the stream's owner and from members that have it."""
        asked = set()
        for stream, count in sorted(wanted.items()):
            if self.log.have.get(stream, 0) >= count:
                continue
            owner = incarnation_of(stream)
            if self.context.member(owner) is not None and owner != self.context.incarnation:
                asked.add(owner)
            asked.update(peer for peer, known in self.table.items() if known.get(stream, 0) >= count)
        for peer in sorted(asked):
            if now >= self._fetching.get(peer, now):
                self._send_fetch(peer, now)
            else:
                self._fetch_next.add(peer)

    def _send_fetch(self, peer: str, now: float) -> None:
        self._fetching[peer] = now + FETCH_AGAIN
        self._fetch_next.discard(peer)
        member = self.context.member(peer)
        if member is not None:
            self.context.send(member, Fetch(**self.context.stamp(), have=self.told_have))

    def on_fetch(self, message: Fetch, now: float) -> Ok:
        """Return what the sender lacks of what is here, as far as it fits a message."""
        self.confirm(message.sender, message.have)
        return Ok((), {"ranges": self.log.since(message.have, self.log.have), "have": self.log.have})

    def on_fetched(self, peer: str, ranges: tuple[Range, ...] | None, have: Timestamp | None, now: float) -> None:
        """Process the reply to a fetch; None: it did not get through."""
        self._fetching.pop(peer, None)
        if ranges is None or have is None:
            return
        before = self.log.have
        self.accept(ranges, now)
        self.confirm(peer, have)
        more = any(
            self.log.have.get(r.stream, 0) < have.get(r.stream, 0) for r in ranges
        )  # one message did not hold it all
        if peer in self._fetch_next or (more and self.log.have is not before):
            self._send_fetch(peer, now)
        self.changed = True

    # --- the barrier of a new view --------------------------------------------------------------

    def stands_at(self, base: Timestamp, found: Collection[PreparedId]) -> bool:
        """Return True if exactly the updates of `base` are here, those that are `found` to be committed as prepared.

        Of two simultaneous changes of a view both may be completed. In the first view, which nobody serves, streams
        that are in the second have been cut off; their records are here nevertheless.
        """
        if not {each.name for each in self.prepared.values()}.issuperset(found):
            return False
        streams = [commit_stream(home) for home, _, _ in found]
        ended = {stream: self.final_counts[stream] for stream in streams if stream in self.final_counts}
        have = with_found({**self.log.have, **ended}, found)
        cut = {s: n for s, n in base.items() if s not in have and self.final_counts.get(s) == n}
        return {**have, **cut} == base

    def settle(
        self,
        base: Timestamp,
        found: Sequence[PreparedId],
        live: Iterable[str],
        stayed: Collection[str],
        now: float,
        keep: bool = False,
    ) -> None:
        """Begin a new view of the incarnations `live`: all its members have exactly `base`.

        Those in `stayed` will have it; a node that joins has it for good when it says so in the new view. What was
        `found` prepared is committed. Held-back records are applied, though what they still lack died with its
        incarnation; but not an update of a run, which would outlive what the run has seen and done before it. Dead
        incarnations leave the timestamps, the log is empty, and so is what is prepared. With `keep` that stays: this
        node follows another change, to which it has reported it.
        """
        assert self.stands_at(base, found), "a view was installed on a replica that was not levelled"
        self.apply_held(now)
        for place in sorted(self.held):
            record = self.held.pop(place)
            if record.journal is None or covers(base, record.prev):
                self._apply_commit_or_write(record, now)
        self._lines.clear()
        records = {each.name: each.record for each in self.prepared.values()}
        self.set_prepared([each for each in self.prepared.values() if keep and each.name not in found])
        for count, name in enumerate(found):
            stream = commit_stream(name[0])
            seq = base[stream] - sum(other[0] == name[0] for other in found[count + 1 :])
            self._apply_commit_or_write(replace(records[name], seq=seq), now)
            self.certain.setdefault(stream, seq - 1)
        alive = set(live)
        self._end_streams(base, alive)
        kept = {s: n for s, n in base.items() if incarnation_of(s) in alive}
        self.log.restart(kept)
        self.forget_dependencies()
        self.value_ts = dict(kept)
        self.table = {
            incarnation: dict(kept) if incarnation in stayed else {}
            for incarnation in sorted(alive)
            if incarnation != self.context.incarnation
        }
        self._hurried = {s: n for s, n in self._hurried.items() if s in kept}
        self._deleted.extendleft((now - self.executed.ttl, key) for key in self._collecting[1])
        self._collecting = ({}, {})
        self.confirmed = True
        self._confirmed_lasting.clear()
        self._gossiping.clear()
        self._old_commits = self.urgent_commit = 0
        self._aging_commits = 0.0, 0
        self._push_next.clear()
        self._due.clear()
        self._fetching.clear()
        self._fetch_next.clear()
        self.changed = True

    def _end_streams(self, base: Timestamp, alive: Collection[str]) -> None:
        """Keep the final counts of the streams whose incarnations are not in the new view."""
        for stream in base:
            if incarnation_of(stream) in alive:
                self.certain.pop(stream, None)  # its coordinator has agreed to what was found prepared
                continue
            self.final_counts.pop(stream, None)
            self.final_counts[stream] = base[stream]
            self.recent.end(stream, base[stream])

        while len(self.final_counts) > KEPT_FINAL_COUNTS:
            forgotten, oldest = islice(self.final_counts, 2)
            for counts in (self.final_counts, self.before_heartbeats, self.certain, self.last_ids):
                counts.pop(forgotten, None)
            # The oldest stream stands for the forgotten ones, whose updates another side may lack.
            self.before_heartbeats.pop(oldest, None)


def with_found(have: Mapping[str, int], found: Iterable[PreparedId]) -> Timestamp:
    """Return `have` with the records that are committed as prepared: each has the next place in its home's stream."""
    counted = dict(have)
    for home, _, _ in found:
        stream = commit_stream(home)
        counted[stream] = counted.get(stream, 0) + 1
    return counted


def write_answer(record: Record) -> Ok:
    """Return the reply to an update: its version, and its timestamp."""
    if record.rows:
        return Ok((), {"versions": committed_versions(record), "after": record.ts})
    return answered((f"{record.number}.{record.replica}",), record.ts)
