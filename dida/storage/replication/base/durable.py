"""What a replica keeps on disk, and who waits for that.

Theory of operation. What must survive a crash is an entry in the log of the node. A turn's entries leave with one
output, `Persist`, under a *mark*, the number of its last entry; the owner writes them, and reports how far they are
synced. What this replica says may depend on all entries up to then, so a reply is held back until they are synced. Some
need not wait: an error, a read whose version is synced, the answer to a heartbeat. What these say of the whole state is
that of the newest mark. Where nobody waits, as for most that comes by gossip, the owner has some milliseconds to gather
entries: `wanted`.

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
NEEDED = (*SYNCED_AT_ONCE, Held)
"""Entries that a state machine waits for."""


def says_nothing(reply: Reply) -> bool:
    """Return True for an error that shows no state: no view, which others may enter, and no deletion."""
    return isinstance(reply, Error) and reply.code != OTHER_VIEW and "deleted" not in reply.object


class _Waiting(NamedTuple):
    """An output that waits for the disk."""

    mark: int
    output: Output
    deadline: float
    to_client: bool


@define
class Durable:
    """The entries of one replica that are not synced yet, and what waits for them."""

    full: bool = False
    """True while writes are refused for lack of room."""
    last: int = 0
    """The number of the newest entry."""
    synced: int = 0
    """That of the newest one that has reached the disk, with all before it."""
    have: Timestamp = Factory(dict)
    """What the log had then."""
    value_ts: Timestamp = Factory(dict)
    """What was applied then."""
    lasting: Timestamp | None = None
    """What the log had when it was synced last, if more counts as synced than that; else None."""
    wanted: int = 0
    """The number of the newest entry that somebody waits for."""
    entered: int = 0
    """The number of the entry of the view in force: no reply of it leaves before."""
    complete: str = ""
    """The view of which the log says that all members have entered it."""
    _asked: int = 0
    """Up to there the owner syncs as soon as it can."""
    _entries: list[Entry] = Factory(list)
    """Those of this turn."""
    _states: deque[tuple[int, Timestamp, Timestamp]] = Factory(deque)
    """Marks that are not synced, and the state at each."""
    _unsynced: deque[tuple[int, Timestamp]] = Factory(deque)
    """Marks that count as synced, and are not, and what the log had at each."""
    _waiting: list[_Waiting] = Factory(list)
    _keys: dict[str, int] = Factory(dict)
    """Keys with unsynced versions to the numbers of their newest entries."""

    @property
    def is_busy(self) -> bool:
        """True while an output is held back."""
        return bool(self._waiting)

    def put(self, entry: Entry, keys: Iterable[str] = ()) -> int:
        """Add an entry; return its number. `keys` have versions that are not on this disk in any form yet."""
        self.last += 1
        self._entries.append(entry)
        for key in keys:
            self._keys[key] = self.last
        if isinstance(entry, NEEDED):
            self.wanted = self.last
        if isinstance(entry, Entered):
            self.entered = self.last
            self.have, self.value_ts = {}, {}  # what is said of the old view's streams is no longer understood
            self._states.clear()
            self._unsynced.clear()
            self.lasting = {} if self.lasting is not None else None
        return self.last

    def needed(self, key: str) -> int:
        """Return the mark that a read of `key` waits for; 0 if it need not wait."""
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
        """Append an output to `out`, or hold it back until `mark` is synced; a reply until its deadline at the most.

        If not `soon`, its receiver has time.
        """
        if mark <= self.synced:
            out.append(output)
        else:
            if soon:
                self.wanted = max(self.wanted, mark)
            self._waiting.append(_Waiting(mark, output, deadline, to_client))

    def take_late(self, now: float) -> list[Answer]:
        """Take back the replies whose deadline is over: their clients hear that nothing is known."""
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

    def end_turn(self, have: Timestamp, value_ts: Timestamp) -> Persist | None:
        """Return the entries of this turn; none but a word, if somebody waits for older ones now; None if neither."""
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
        """Take back what has waited for what is synced now; replies to clients only if this node may answer them."""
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
        """Note how far the log is synced, or counts as synced."""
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
