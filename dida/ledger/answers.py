"""What flows have published, and their replies to requests."""

from __future__ import annotations

from collections import Counter

from dida.ledger.effects import Answered
from dida.ledger.rows import Published, RequestReply
from dida.ledger.table import Table

MAX_NAMES = 100
MAX_REPLIES, MAX_REPLY_BYTES = 1000, 8 * 2**20
"""What is kept of one flow's latest replies, for senders that repeat a request."""


class Answers:
    """By the id of their run. Both outlive a restart of the flow."""

    def __init__(self, table: Table) -> None:
        self.published: dict[str, dict[str, Published]] = {}
        self.replies: dict[str, dict[str, RequestReply]] = {}
        self.unsaved: Counter[str] = Counter()
        """The runs that have changes which are not committed yet."""
        self._table = table
        self._reply_bytes: Counter[str] = Counter()
        for row in table[Published].values():
            run, _, name = row.id.partition("/")
            self.published.setdefault(run, {})[name] = row
        for reply in sorted(table[RequestReply].values(), key=lambda each: each.number):
            run, _, request = reply.id.partition("/")
            self.replies.setdefault(run, {})[request] = reply
            self._reply_bytes[run] += len(reply.value)

    def publish(self, run: str, name: str, value: str) -> bool:
        """Set a value. Return False if the name that was published longest ago had to go."""
        values = self.published.setdefault(run, {})
        if name in values and values[name].value == value:
            return True
        values.pop(name, None)
        values[name] = Published(f"{run}/{name}", value)
        self._table.put(values[name])
        self._changed(run)
        if too_many := len(values) > MAX_NAMES:
            self._table.remove(values.pop(next(iter(values))))
        return not too_many

    def reply(self, run: str, request: str, value: str) -> None:
        """Keep the first reply to the request with that id."""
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

    def trim(self, run: str) -> None:
        """Drop a flow's oldest replies beyond the limits. Their senders have been answered."""
        replies = self.replies.get(run, {})
        while len(replies) > MAX_REPLIES or self._reply_bytes[run] > MAX_REPLY_BYTES:
            self._table.remove(oldest := replies.pop(next(iter(replies))))
            self._reply_bytes[run] -= len(oldest.value)

    def bytes_of(self, run: str) -> int:
        """Return about the memory that a run's values and replies take."""
        return self._reply_bytes[run] + sum(len(row.value) for row in self.published.get(run, {}).values())

    def forget(self, run: str) -> None:
        """Delete those of a run that is no longer kept."""
        self._reply_bytes.pop(run, None)
        for row in (*self.published.pop(run, {}).values(), *self.replies.pop(run, {}).values()):
            self._table.remove(row)
