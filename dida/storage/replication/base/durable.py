"""Tracks which entries of a replica's on-disk log are synced, and holds back the outputs that depend on unsynced ones.
Entries are numbered, and a *mark* is such a number.

Whatever must survive a crash is a log entry. The entries that one input produces leave in one `Persist` output, with
the mark of the last one. The node writes them, and reports how far they are synced. A reply may depend on all entries
so far, so it is held back until they are synced. Most errors, reads of a synced version and replies to heartbeats need
not wait; they describe the state as of the last synced mark. If nothing waits for an entry, as for most gossip, the
node may buffer it for some milliseconds (see `wanted`).

Without a disk there is no `Durable`, and nothing waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from attrs import Factory, define

from dida.base.timestamps import Timestamp
from dida.protocols.wire.messages import Error, Reply
from dida.storage.replication.base.entries import SYNCED_AT_ONCE, Entered, Entry, Held
from dida.storage.replication.base.outputs import OTHER_VIEW, Answer, Output, Persist

FOREVER = float("inf")
AWAITED_ENTRY_TYPES = (*SYNCED_AT_ONCE, Held)
"""The kinds of entries that a state machine waits for, which are therefore synced without delay."""


def says_nothing(reply: Reply) -> bool:
    """Return True if a reply is an error that reveals no state, and so need not wait for a sync.

    An error reveals state if it reports this node's view, or that a record was deleted.
    """
    return isinstance(reply, Error) and reply.code != OTHER_VIEW and "deleted" not in reply.object


class _Waiting(NamedTuple):
    """An output that waits for the disk."""

    mark: int
    output: Output
    deadline: float
    to_client: bool


@define
class Durable:
    """One replica's unsynced log entries, and the outputs that wait for them."""

    full: bool = False
    """True while writes are refused because the disk is full."""
    last: int = 0
    """The number of the newest entry."""
    synced: int = 0
    """The number of the entry up to which the log counts as synced."""
    have: Timestamp = Factory(dict)
    """The vector timestamp of the updates that were logged as of the last synced entry."""
    value_ts: Timestamp = Factory(dict)
    """The vector timestamp of the updates that were applied as of the last synced entry."""
    lasting: Timestamp | None = None
    """With lazy syncing, the vector timestamp of the updates that are really on disk, and otherwise None.

    Lazy syncing counts entries as synced as soon as they are written.
    """
    wanted: int = 0
    """The number of the newest log entry that must be synced without delay, because something waits for it."""
    entered: int = 0
    """The number of the entry that records the current view. Replies in that view wait until it is synced."""
    complete: str = ""
    """The name of the last view that all its members have entered, according to the log."""
    _asked: int = 0
    """The number of the newest entry for which an immediate sync has been requested."""
    _entries: list[Entry] = Factory(list)
    """The entries that the current input has added, for the next `Persist`."""
    _states: deque[tuple[int, Timestamp, Timestamp]] = Factory(deque)
    """The replica's timestamps at each batch of entries that is not synced yet.

    Each item has the batch's last entry number, the timestamp of the logged updates, and that of the applied updates.
    """
    _unsynced: deque[tuple[int, Timestamp]] = Factory(deque)
    """The batches of entries that lazy syncing counts as synced, although they are only written.

    Each item has the batch's last entry number, and the timestamp of the updates logged by then.
    """
    _waiting: list[_Waiting] = Factory(list)
    _keys: dict[str, int] = Factory(dict)
    """Maps each key that has an unsynced version to the number of its newest entry."""

    @property
    def is_busy(self) -> bool:
        """True while an output is held back."""
        return bool(self._waiting)

    def put(self, entry: Entry, keys: Iterable[str] = ()) -> int:
        """Add a log entry, and return its number.

        `keys` are the keys that the entry writes. Reads of these keys wait until the entry is synced.
        """
        self.last += 1
        self._entries.append(entry)
        for key in keys:
            self._keys[key] = self.last
        if isinstance(entry, AWAITED_ENTRY_TYPES):
            self.wanted = self.last
        if isinstance(entry, Entered):
            self.entered = self.last
            self.have, self.value_ts = {}, {}  # what is said of the old view's streams is no longer understood
            self._states.clear()
            self._unsynced.clear()
            self.lasting = {} if self.lasting is not None else None
        return self.last

    def needed(self, key: str) -> int:
        """Return the number of the log entry that must be synced before `key` is read, or 0 if there is none."""
        mark = max(self.entered, self._keys.get(key, 0))
        return mark if mark > self.synced else 0

    def say(
        self,
        output: Output,
        mark: int,
        out: list[Output],
        deadline: float = FOREVER,
        to_client: bool = False,
        soon: bool = True,
    ) -> None:
        """Append an output to `out`, or hold it back until the log is synced up to entry number `mark`.

        A reply is held until `deadline` at most. If `soon` is False, no immediate sync is requested.
        """
        if mark <= self.synced:
            out.append(output)
        else:
            if soon:
                self.wanted = max(self.wanted, mark)
            self._waiting.append(_Waiting(mark, output, deadline, to_client))

    def take_late(self, now: float) -> list[Answer]:
        """Remove and return the held replies whose deadline has passed.

        The caller answers `unknown-outcome` instead.
        """
        late: list[Answer] = []
        left: list[_Waiting] = []
        for each in self._waiting:
            if now >= each.deadline and isinstance(each.output, Answer):
                late.append(each.output)
            else:
                left.append(each)
        if late:
            self._waiting = left
        return late

    def finish_input(self, have: Timestamp, value_ts: Timestamp) -> Persist | None:
        """Return a `Persist` with the entries that the current input has added, or None if there is nothing to do.

        It has no entries if it only requests an immediate sync of earlier ones.
        """
        soon = self.wanted > self._asked
        if not (self._entries or soon):
            return None
        if self._entries:
            self._states.append((self.last, have, value_ts))
        if soon:
            self._asked = self.last
        entries, self._entries = self._entries, []
        return Persist(self.last, tuple(entries), soon)

    def take_due(self, may_answer: bool) -> list[Output]:
        """Remove and return the held outputs whose entries are now synced.

        Replies to clients stay held unless `may_answer` is True.
        """
        if not self._waiting:
            return []
        due: list[_Waiting] = []
        left: list[_Waiting] = []
        for each in self._waiting:
            is_due = each.mark <= self.synced and (may_answer or not each.to_client)
            (due if is_due else left).append(each)
        self._waiting = left
        return [each.output for each in due]

    def on_synced(self, mark: int, for_certain: bool = True) -> None:
        """Record that the log is synced up to entry number `mark`.

        If `for_certain` is False, the entries are only written, but lazy syncing counts them as synced.
        """
        self.synced = max(self.synced, mark)
        while for_certain and self._unsynced and self._unsynced[0][0] <= mark:
            _, self.lasting = self._unsynced.popleft()
        while self._states and self._states[0][0] <= mark:
            number, self.have, self.value_ts = self._states.popleft()
            if not for_certain:
                self.lasting = self.lasting or {}
                self._unsynced.append((number, self.have))
            elif self.lasting is not None:
                self.lasting = self.have
        self._keys = {key: number for key, number in self._keys.items() if number > mark}
