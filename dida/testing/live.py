"""Handles a step's `emit` and `once` calls, and captures its output, when it runs inside a test."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dida.errors import SUPERSEDED, BadRequest, DidaError
from dida.functions.live import RecordOnce
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.live import OTHER_ARGUMENTS, Emit, Once
from dida.protocols.wire.messages import No, Reply
from dida.worker.core.outbox import Outbox
from dida.worker.runner.printing import Streams, current_printed


class MemoryLive:
    """Implements a step's `emit` and `once` calls in memory, for `run_chain`.

    Emitted items are discarded. `records` holds the values that `once` has stored, by step position and name.
    """

    def __init__(self, records: dict[tuple[int, str], RecordOnce], position: int) -> None:
        self._records, self._position = records, position

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Discard an emitted item, since there is no stream to add it to."""

    def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Return the value first stored under the call's name. If there is none, store the call's value, if any."""
        key = self._position, call.name
        record = self._records.get(key) if call.value is None else self._records.setdefault(key, call)
        if record is None:
            return None
        if record.arguments != call.arguments:
            raise BadRequest(OTHER_ARGUMENTS.format(call.name))
        return record.value


class LeaderLive:
    """Implements `emit` and `once` for one attempt, by sending them to the test's scheduler through `ask`."""

    def __init__(self, ask: Callable[[Emit | Once], Reply], request: Execute) -> None:
        self._ask, self._outbox = ask, Outbox(request)

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Store an item."""
        self._outbox.add(value, once)
        while message := self._outbox.message():
            self._ask(message)
            self._outbox.on_stored(message)

    def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Return the value first stored under the call's name. If there is none, store the call's value, if any."""
        reply = self._ask(self._outbox.once(call))
        if isinstance(reply, No):
            raise DidaError(SUPERSEDED, "the run has ended, or another attempt has taken over this step")
        value: str | None = reply.object.get("value")
        return value


class _Records(logging.Handler):
    """A logging handler that copies records to the running step's captured output.

    Records normally get there through stderr, but not if a handler such as pytest's is installed.
    """

    def emit(self, record: logging.LogRecord) -> None:
        if (printed := current_printed()) is not None:
            printed.write(f"{self.format(record)}\n".encode(errors="backslashreplace"), record.levelname)


@contextmanager
def capturing() -> Iterator[None]:
    """Capture what steps and flows print or log during the block, as a runner does. The test sees it too."""
    streams, records = Streams(echo=True), _Records()
    if logging.root.handlers:  # otherwise they go to standard error
        logging.root.addHandler(records)
    streams.start()
    try:
        yield
    finally:
        streams.stop()
        logging.root.removeHandler(records)
