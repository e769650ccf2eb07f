"""Buffers an attempt's emitted stream items until the leader has stored them. One message is sent at a time."""

from __future__ import annotations

from collections import deque
from itertools import islice

from dida.functions.live import RecordOnce
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.live import ITEM_BYTES, MAX_UNSTORED_BYTES, Emit, Once

MESSAGE_BYTES = 100_000
BYTES_PER_SECOND = 2_000_000
"""How fast one step may fill its stream, so that a flood does not slow the ledger for other runs."""


class Outbox:
    """A bounded buffer of emitted items, numbered from 0. Overflow drops the oldest, which the leader sees as a gap."""

    def __init__(self, request: Execute) -> None:
        self.stored = 0
        """How many items were stored or dropped, which is also the number of the first buffered item."""
        self.emitted = 0
        self._sender = request.meta.run, request.epoch, request.assignment.attempt
        self._items: deque[tuple[str, tuple[str, ...]]] = deque()
        self._bytes = 0

    def add(self, value: str, once: tuple[str, ...]) -> None:
        """Buffer an emitted item. The argument `once` names the `once` calls inside which it was emitted."""
        self._items.append((value, once))
        self._bytes += ITEM_BYTES + len(value)
        self.emitted += 1
        while self._bytes > MAX_UNSTORED_BYTES:
            self._pop()

    def _pop(self) -> None:
        self._bytes -= ITEM_BYTES + len(self._items.popleft()[0])
        self.stored += 1

    def message(self) -> Emit | None:
        """Return the request that stores the next items; None if there are none."""
        if not self._items:
            return None
        (first, once), room = self._items[0], MESSAGE_BYTES
        values = [first]
        for value, inside in islice(self._items, 1, None):
            if inside != once or (room := room - ITEM_BYTES - len(value)) < len(first):
                break
            values.append(value)
        run, epoch, attempt = self._sender
        return Emit(run=run, epoch=epoch, attempt=attempt, first=self.stored, values=values, once=once)

    def once(self, call: RecordOnce) -> Once:
        """Build the message that asks the leader to record a step's call of `once`.

        The caller must send it only after all items emitted so far are stored.
        """
        run, epoch, attempt = self._sender
        return Once(
            run=run,
            epoch=epoch,
            attempt=attempt,
            name=call.name,
            value=call.value,
            failed=call.failed,
            arguments=call.arguments,
        )

    def on_stored(self, message: Emit) -> float:
        """Drop the items that the leader has acknowledged, and return the seconds to wait before the next message."""
        while self.stored < message.first + len(message.values):
            self._pop()
        return sum(ITEM_BYTES + len(value) for value in message.values) / BYTES_PER_SECOND
