"""Changes of records, for clients that wait for them (`watch-key`).

A replica keeps its newest updates in the order in which it applied them. A client that says up to where it has seen
everything gets what came after that; if some of it is discarded by now it gets the newest versions, and hears of the
gap.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from itertools import islice
from math import inf
from typing import Any, NamedTuple

from attrs import Factory, define

from dida.base.timestamps import Timestamp, covers, merged
from dida.base.versions import Version
from dida.protocols.replication.keys import client_key, stored_key
from dida.protocols.replication.records import Record, Row
from dida.protocols.wire.messages import Error, Ok, WatchKey
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.streams import incarnation_of
from dida.storage.replication.records.store import PAGE, Store

RECENT = 10_000
"""The updates that are kept."""
MARK = 64
"""Updates between two of them whose state is kept, to find the place of a client quickly."""
ENDED = 64
"""Streams of dead incarnations whose ends are kept."""
MOST = 1000
"""Changes in one reply."""


MEMORY = 180 * RECENT
"""What they take, about; their keys are those of the records."""


class Change(NamedTuple):
    """A new version of a record, and the place of its update."""

    stream: str
    seq: int
    key: str
    number: int
    replica: int

    @property
    def version(self) -> Version:
        return Version(self.number, self.replica)


@define(eq=False)
class Recent:
    """The newest updates of one replica."""

    before: Timestamp = Factory(dict)
    """By stream, the last one that is not kept."""
    count: int = 0
    """How many there were."""
    _changes: deque[Change] = Factory(deque)
    _marks: deque[tuple[int, Timestamp]] = Factory(deque)
    """Counts, and what was applied then."""
    _ended: dict[str, int] = Factory(dict)
    """Streams of dead incarnations and how many of their updates survived."""

    def note(self, record: Record, writes: Iterable[Row | Record], applied: Timestamp) -> None:
        """Add the new versions of an update; `applied`: what was before it."""
        changes, marks = self._changes, self._marks
        if not marks or self.count - marks[-1][0] >= MARK:  # never within a commit: a client would miss its first keys
            marks.append((self.count, self.seen(applied)))
        for write in writes:
            if len(changes) == RECENT:
                stream, seq, *_ = changes.popleft()
                if self.before.get(stream, 0) < seq:
                    self.before[stream] = seq
                if marks and marks[0][0] <= self.count - RECENT:
                    marks.popleft()
            self.count += 1
            changes.append(Change(record.stream, record.seq, write.key, write.number, record.replica))

    def end(self, stream: str, count: int) -> None:
        """An incarnation is removed from the view."""
        self._ended[stream] = count
        while len(self._ended) > ENDED:
            oldest = next(iter(self._ended))
            del self._ended[oldest]
            self.before.pop(oldest, None)

    def seen(self, applied: Timestamp) -> Timestamp:
        """Return what a client has seen that got all changes up to now."""
        return {**self._ended, **applied}

    def is_gap(self, after: Timestamp, lives: Callable[[str], bool]) -> bool:
        """Return True if a client that has seen `after` may have missed changes that are not kept."""
        strange = (s for s, n in after.items() if not lives(incarnation_of(s)) and n > self._ended.get(s, -1))
        return not covers(after, self.before) or any(True for _ in strange)

    def since(self, after: Timestamp) -> Iterator[Change]:
        """Yield the changes that are not in `after`, in the order in which they were applied here."""
        start = next((count for count, applied in reversed(self._marks) if covers(after, applied)), 0)
        return (change for change in self.beyond(start) if after.get(change.stream, 0) < change.seq)

    def beyond(self, count: int) -> Iterator[Change]:
        """Yield the changes after the first `count`, as far as they are kept."""
        return islice(self._changes, max(0, count - (self.count - len(self._changes))), None)

    def keeps(self, count: int) -> bool:
        """Return True if all changes after the first `count` are kept."""
        return count >= self.count - len(self._changes)


class _Watch(NamedTuple):
    """A client that waits. `after` is what it has seen, `deadline` a time of the replica's clock."""

    token: Any
    key: str
    after: Timestamp
    deadline: float


@define(eq=False)
class Watches:
    """The clients of one replica that wait for changes."""

    context: ReplicaContext
    store: Store
    recent: Recent
    _waiting: dict[Any, _Watch] = Factory(dict)
    _looked: int = 0
    """The changes up to here were looked at."""

    def __len__(self) -> int:
        return len(self._waiting)

    def use(self, store: Store, recent: Recent) -> None:
        """Follow another state from now on."""
        self.store, self.recent, self._looked = store, recent, -1

    def on_watch(self, token: Any, request: WatchKey, applied: Timestamp, synced: Timestamp, deadline: float) -> None:
        """Answer at once if there are changes that the client has not seen, else when there is one, or in the end."""
        after = request.after if request.after is not None else self.recent.seen(synced)
        watch = _Watch(token, stored_key(request.key), after, deadline)
        if not self._waiting:
            self._looked = self.recent.count
        if request.after is None and not request.deadline:  # it asks where to begin
            self._answer(watch, synced, {"changes": []}, mark=0)
        elif self.recent.is_gap(watch.after, self._lives):
            self._tell_newest(watch, applied)
        elif not covers(watch.after, self.recent.seen(applied)) and (
            found := self._matching(watch, self.recent.since(watch.after))
        ):
            self._tell(watch, found, applied)
        else:
            self._waiting[token] = watch

    def _lives(self, incarnation: str) -> bool:
        return self.context.member(incarnation) is not None

    def look(self, applied: Timestamp) -> None:
        """Answer the clients that have something to learn."""
        if self._looked == self.recent.count:
            return
        looked, self._looked = self._looked, self.recent.count
        if looked < 0 or not self.recent.keeps(looked):
            for watch in self._take_all():
                self._tell_newest(watch, applied)
            return
        changes = list(self.recent.beyond(looked))
        keys = {change.key for change in changes}
        for watch in list(self._waiting.values()):
            if (watch.key in keys or watch.key.endswith("*")) and (found := self._matching(watch, changes)):
                del self._waiting[watch.token]
                self._tell(watch, found, applied)

    def _matching(self, watch: _Watch, changes: Iterable[Change]) -> list[Change]:
        return [change for change in changes if _matches(watch.key, change.key)]

    def _tell(self, watch: _Watch, changes: list[Change], applied: Timestamp) -> None:
        found = []
        room = PAGE
        for change in changes:
            entry = self.store.find(change.key, change.version)
            if entry is not None:
                found.append([client_key(change.key), str(change.version), entry.value])
                room -= 50 + len(change.key) + len(entry.value or "")
            if len(found) == MOST or room <= 0:
                break
        if len(found) < len(changes):  # some are discarded, or one reply does not hold them
            self._tell_newest(watch, applied)
        else:
            self._answer(watch, applied, {"changes": found})

    def _tell_newest(self, watch: _Watch, applied: Timestamp) -> None:
        """Tell the newest versions: some in between are discarded."""
        if watch.key.endswith("*"):
            page, _ = self.store.page("", MOST, client_key(watch.key)[:-1])
            found: list[list[str | None]] = [[key, *versions[0]] for key, versions in page.items()]
        else:
            newest = self.store.newest(watch.key)
            found = [[client_key(watch.key), str(newest.version), newest.value]] if newest is not None else []
        self._answer(watch, applied, {"changes": found, "gap": True})

    def _answer(self, watch: _Watch, applied: Timestamp, members: Mapping[str, Any], mark: int | None = None) -> None:
        seen = {stream: count for stream, count in watch.after.items() if self._lives(incarnation_of(stream))}
        reply = Ok((), {**members, "after": merged(seen, self.recent.seen(applied))})
        self.context.answer(watch.token, reply, mark, watch.deadline)

    def tick(self, now: float, synced: Timestamp | None) -> None:
        """Answer those whose deadline is over: there was no change, and so nothing for which the reply must wait.

        `synced` is None if the newest changes were not looked at: a client has then seen no more than before.
        """
        for watch in [watch for watch in self._waiting.values() if now >= watch.deadline]:
            del self._waiting[watch.token]
            if synced is None:
                self.context.answer(watch.token, Ok((), {"changes": [], "after": watch.after}), 0, watch.deadline)
            else:
                self._answer(watch, synced, {"changes": []}, mark=0)

    def next_due(self) -> float:
        """Return the earliest deadline of a waiting client."""
        return min((watch.deadline for watch in self._waiting.values()), default=inf)

    def give_up(self, tokens: Set[Any]) -> None:
        """Forget the clients under these tokens: they are gone."""
        for token in tokens:
            self._waiting.pop(token, None)

    def refuse_all(self, refusal: Error) -> None:
        """Refuse all that wait."""
        for watch in self._take_all():
            self.context.answer(watch.token, refusal)

    def _take_all(self) -> list[_Watch]:
        waiting, self._waiting = list(self._waiting.values()), {}
        return waiting


def _matches(wanted: str, key: str) -> bool:
    return key == wanted or (wanted.endswith("*") and key.startswith(wanted[:-1]))
