"""Stores the named values that flows publish, and their replies to clients' requests."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator

from dida.scheduler.ledger.store.effects import Answered
from dida.scheduler.ledger.store.rows import Published, RequestReply
from dida.scheduler.ledger.store.slices import for_each, in_order
from dida.scheduler.ledger.store.table import Table

MAX_NAMES = 100
MAX_TOTAL_BYTES = 2**28
"""The most memory for the published values of all runs. Beyond it the largest ones are dropped."""
ROW_BYTES = 200
"""The overhead that each published value counts towards `MAX_TOTAL_BYTES`, besides its text."""
MAX_REPLIES, MAX_REPLY_BYTES = 1000, 8 * 2**20
"""The limits on the number and the total size of one flow's stored replies.

Replies are stored in case a client repeats its request.
"""
TOO_MANY_NAMES = f"has published more than {MAX_NAMES} names, and the oldest are dropped"
NO_ROOM = f"has lost a published value, because those of all runs exceed {MAX_TOTAL_BYTES >> 20} MiB: publish less"


class Answers:
    """The values that flows have published and their replies to requests, by run id. Both survive a flow's restart."""

    def __init__(self, table: Table) -> None:
        self.published: dict[str, dict[str, Published]] = {}
        self.replies: dict[str, dict[str, RequestReply]] = {}
        self.unsaved: Counter[str] = Counter()
        """The runs that have changes which are not committed yet."""
        self._table = table
        self._reply_bytes: Counter[str] = Counter()
        self._published_bytes = 0
        self._by_size: defaultdict[int, OrderedDict[Published, None]] = defaultdict(OrderedDict)
        """The published values by the number of bits in their length, each group with its oldest first."""

    def load(self) -> Iterator[None]:
        """Index the stored rows."""
        yield from for_each(self._table[Published].values(), self._keep)
        replies = yield from in_order(self._table[RequestReply].values(), lambda each: each.number)
        yield from for_each(replies, self._load_reply)

    def _load_reply(self, reply: RequestReply) -> None:
        run, _, request = reply.id.partition("/")
        self.replies.setdefault(run, {})[request] = reply
        self._reply_bytes[run] += len(reply.value)

    def _keep(self, row: Published) -> None:
        run, _, name = row.id.partition("/")
        self.published.setdefault(run, {})[name] = row
        self._by_size[len(row.value).bit_length()][row] = None
        self._published_bytes += ROW_BYTES + len(row.value)

    def _drop(self, row: Published) -> None:
        run, _, name = row.id.partition("/")
        del self.published[run][name]
        del self._by_size[len(row.value).bit_length()][row]
        self._published_bytes -= ROW_BYTES + len(row.value)
        self._table.remove(row)

    def publish(self, run: str, name: str, value: str) -> list[tuple[str, str]]:
        """Set a flow's published value. Return the runs that lost a value to make room for it, each with a warning."""
        values = self.published.setdefault(run, {})
        if name in values:
            if values[name].value == value:
                return []
            self._drop(values[name])
        row = Published(f"{run}/{name}", value)
        self._keep(row)
        self._table.put(row)
        self._changed(run)
        losses = []
        if len(values) > MAX_NAMES:
            self._drop(next(iter(values.values())))
            losses.append((run, TOO_MANY_NAMES))
        while self._published_bytes > MAX_TOTAL_BYTES:
            largest = max(bits for bits, rows in self._by_size.items() if rows)
            dropped = next(iter(self._by_size[largest]))
            self._drop(dropped)
            losses.append((dropped.id.partition("/")[0], NO_ROOM))
        return losses

    def reply(self, run: str, request: str, value: str) -> None:
        """Store a flow's reply to the request with the id `request`, unless that already has one."""
        replies = self.replies.setdefault(run, {})
        if request in replies:
            return
        number = next(reversed(replies.values())).number + 1 if replies else 0
        replies[request] = RequestReply(f"{run}/{request}", value, number)
        self._table.put(replies[request])
        self._reply_bytes[run] += len(value)
        self._changed(run)

    def _changed(self, run: str) -> None:
        self.unsaved[run] += 1
        self._table.effects.append(Answered(run))

    def on_saved(self, effect: Answered) -> None:
        """Note that a change is committed."""
        self.unsaved[effect.run] -= 1
        if not self.unsaved[effect.run]:
            del self.unsaved[effect.run]

    def trim(self, run: str) -> list[str]:
        """Drop a flow's oldest replies beyond the limits, and return the ids of the requests that they answered."""
        replies = self.replies.get(run, {})
        dropped = []
        while len(replies) > MAX_REPLIES or self._reply_bytes[run] > MAX_REPLY_BYTES:
            dropped.append(next(iter(replies)))
            self._table.remove(oldest := replies.pop(dropped[-1]))
            self._reply_bytes[run] -= len(oldest.value)
        return dropped

    def bytes_of(self, run: str) -> int:
        """Return the approximate size of a run's published values and replies."""
        return self._reply_bytes[run] + sum(len(row.value) for row in self.published.get(run, {}).values())

    def forget(self, run: str) -> None:
        """Delete a run's published values and replies."""
        self._reply_bytes.pop(run, None)
        for reply in self.replies.pop(run, {}).values():
            self._table.remove(reply)
        if run in self.published:
            for row in list(self.published[run].values()):
                self._drop(row)
            del self.published[run]
