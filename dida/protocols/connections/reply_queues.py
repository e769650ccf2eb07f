"""The replies that a port's clients have not read yet, and the limit on their total size.

A server stops reading from a client that does not read, but the requests in flight are still answered, and one change
can answer thousands of them. Such replies wait here instead of in the transports, whose buffers can neither be measured
nor freed at once. A transport gets one piece at a time.
"""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

MAX_UNSENT_BYTES = 256 * 2**20
"""The limit on the total size of the replies that wait for a port's clients."""
MIN_UNSENT_LINES = 4
"""How many lines of the maximum length may wait, even if they exceed `MAX_UNSENT_BYTES`."""
PIECE_BYTES = 128 * 1024
"""The most bytes that a transport gets in one write."""

C = TypeVar("C")


class _Queue:
    def __init__(self) -> None:
        self.pieces: deque[bytes] = deque()
        self.size = 0


class ReplyQueues(Generic[C]):
    """A queue of unsent bytes for each connection that has any. `max_line` is the port's line length limit."""

    def __init__(self, max_line: int) -> None:
        self.limit = max(MAX_UNSENT_BYTES, MIN_UNSENT_LINES * max_line)
        self.size = 0
        """The bytes in all queues."""
        self._queues: dict[C, _Queue] = {}

    def __contains__(self, connection: C) -> bool:
        return connection in self._queues

    def add(self, connection: C, data: bytes) -> None:
        """Append bytes, which must not be empty, to a connection's queue."""
        queue = self._queues.setdefault(connection, _Queue())
        queue.pieces.extend(data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES))
        queue.size += len(data)
        self.size += len(data)

    def take(self, connection: C) -> bytes:
        """Remove the first piece from a connection's queue, and return it."""
        queue = self._queues[connection]
        piece = queue.pieces.popleft()
        queue.size -= len(piece)
        self.size -= len(piece)
        if not queue.pieces:
            del self._queues[connection]
        return piece

    def discard(self, connection: C) -> None:
        """Drop a connection's queue, if it has one."""
        if (queue := self._queues.pop(connection, None)) is not None:
            self.size -= queue.size

    def furthest_behind(self) -> C:
        """Return the connection with the most unsent bytes."""
        return max(self._queues, key=lambda connection: self._queues[connection].size)
