"""Where the items and the records of `once` go when a step runs in the process of a test."""

from __future__ import annotations

from collections.abc import Callable

from dida.chains.messages import Execute
from dida.chains.worker.outbox import Outbox
from dida.functions.live import RecordOnce
from dida.wire.live import Emit, Once
from dida.wire.messages import Reply


class MemoryLive:
    """For `run_chain`, which has no stream. `records` are by position and name."""

    def __init__(self, records: dict[tuple[int, str], str], position: int) -> None:
        self._records, self._position = records, position

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Drop an item."""

    def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Return the first record under a name."""
        key = self._position, call.name
        return self._records.get(key) if call.value is None else self._records.setdefault(key, call.value)


class LeaderLive:
    """For one attempt in the local client. `ask` returns the reply of its scheduler."""

    def __init__(self, ask: Callable[[Emit | Once], Reply], request: Execute) -> None:
        self._ask, self._request, self._outbox = ask, request, Outbox(request)

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Store an item."""
        self._outbox.add(value, once)
        while message := self._outbox.message():
            self._ask(message)
            self._outbox.on_stored(message)

    def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Return the first record under a name."""
        it = self._request
        once = Once(run=it.meta.run, epoch=it.epoch, attempt=it.assignment.attempt, name=call.name, value=call.value)
        value: str | None = self._ask(once).object.get("value")
        return value
