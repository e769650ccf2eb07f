"""Stores runs in the order of their sending, and each of them once, with as few requests as possible.

A batch stores its first runs, up to one that needs more, such as a new queue or room in the backlog. That one is then
sent alone, by the rules of an ordinary send. So the stored runs are always the first ones, and a batch whose reply was
lost can simply be repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from itertools import islice
from typing import TYPE_CHECKING

from dida import errors
from dida.client.outcomes import may_have_begun
from dida.client.requests.batches import Stored, start_runs
from dida.errors import DidaError
from dida.protocols.wire.runs import Run

if TYPE_CHECKING:
    from dida.client.sync import Client

MAX_BATCH = 500
MAX_BATCH_SIZE = 192 * 1024
"""In characters. Escaped, they still fit a line."""
_OVERHEAD = 250

Connect = Callable[[], "AbstractContextManager[Client]"]
"""Returns a sender's client, for one call with its timeout."""
Start = Callable[["Client", Run], str]
"""Stores a run by itself, and returns its id."""


class Send:
    """A run on its way. `request` has an id."""

    __slots__ = ("connect", "request", "size", "start", "system")

    def __init__(self, client: Client, request: Run, connect: Connect, start: Start) -> None:
        self.request = request
        self.connect = connect
        self.start = start
        self.system: Hashable = client._talk.nodes.urls, client._drive.access().token
        """It is equal for the sends that may share a request."""
        call = request.call
        self.size = _OVERHEAD + len(request.input) + (len(call.shape) + len(call.arguments) if call else 0)
        """About the characters that it takes."""


def own_error(problem: Exception) -> Exception:
    """Return DIDA's error, if an adapter has wrapped it in that of its framework."""
    return problem.__cause__ if isinstance(problem.__cause__, DidaError) else problem


class BatchSender:
    """Stores one series of sends."""

    def __init__(self) -> None:
        self.in_doubt = 0
        """How many of the next sends may be stored already."""
        self._has_batches = True

    def store_first(self, sends: Iterable[Send], may_wait: bool = True) -> Stored:
        """Store the first few sends, and return their runs. Raises the error of the very first one.

        Unless it `may_wait`, it stores none while the system is away or full.
        """
        batch = _first_batch(sends)
        stored = self._try_batch(batch) if self._has_batches and (len(batch) > 1 or not may_wait) else Stored([])
        if not stored.ids and (may_wait or stored.refusal != errors.UNAVAILABLE):
            stored = Stored([self._send_alone(batch[0])])
        self.in_doubt = max(0, self.in_doubt - len(stored.ids))
        return stored

    def _try_batch(self, batch: list[Send]) -> Stored:
        try:
            with batch[0].connect() as client:
                try:
                    return client._drive(start_runs(client._talk, [send.request for send in batch]))
                except DidaError as problem:
                    return self._on_failure(problem, len(batch))
        except Exception as problem:
            if not isinstance(cause := own_error(problem), DidaError):
                raise
            return self._on_failure(cause, len(batch))

    def _on_failure(self, problem: DidaError, count: int) -> Stored:
        if problem.code in (errors.UNKNOWN_VERB, errors.LINE_TOO_LONG):  # an older scheduler, or a low --max-line
            self._has_batches = False
        if may_have_begun(problem):
            self.in_doubt = max(self.in_doubt, count)
            return Stored([], errors.UNAVAILABLE)
        return Stored([], problem.code)

    def _send_alone(self, send: Send) -> str:
        try:
            with send.connect() as client:
                return send.start(client, send.request)
        except Exception as problem:
            cause = own_error(problem)
            if isinstance(cause, DidaError) and (may_have_begun(cause) or isinstance(cause, errors.Unconfirmed)):
                self.in_doubt = max(self.in_doubt, 1)
            raise


def _first_batch(sends: Iterable[Send]) -> list[Send]:
    batch: list[Send] = []
    size = 0
    for send in islice(sends, MAX_BATCH):
        size += send.size
        if batch and (size > MAX_BATCH_SIZE or send.system != batch[0].system):
            break
        batch.append(send)
    return batch
