"""Implements `dida.bulk`: a block in which sending a task returns at once, while a thread stores them in batches."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import copy_context
from itertools import islice
from threading import Condition, Thread, get_ident
from typing import TYPE_CHECKING

from dida.client.sending.batching import MAX_BATCH, BatchSender, Connect, Send, Start, own_error
from dida.client.sending.shared import test_client
from dida.errors import DidaError, UnknownOutcome
from dida.functions.origin import bulk_for_send, check_send, current_run, open_bulk, sending
from dida.protocols.wire.runs import Run

if TYPE_CHECKING:
    from dida.client.sync import Client

MAX_PENDING = 1000
"""The maximum number of sends that may wait to be stored. A further send blocks until there is room."""
MAX_PENDING_SIZE = 8 * 2**20


@contextmanager
def bulk() -> Iterator[None]:
    """Return a context manager for sending many tasks. All of them are stored, in order, when its block ends.

    In the block, `enqueue`, Celery's `delay` and Django's `enqueue` check their arguments and normally return at once.
    They wait while too many tasks are pending. A task with `key`, `unique` or `durable=False` may wait for its own
    submission. If the block raises an exception, the tasks sent before it are still stored.

    If the system refuses a task whose send has already returned, no later task is stored. The error is raised by a
    later send, or at the end of the block. It says how many tasks are stored, and how many more may be.
    """
    if outer := bulk_for_send():
        try:
            yield
        finally:
            outer.flush()
        return

    with closing(Bulk()) as own:
        token = open_bulk.set(own)
        try:
            yield
        finally:
            with suppress(ValueError):  # a generator may end in another thread
                open_bulk.reset(token)
            while own.at_exit:
                own.at_exit.popitem()[1]()
            own.finish()


class Bulk:
    """Queues the sends of one `dida.bulk` block, and stores them from a background thread."""

    def __init__(self) -> None:
        self.at_exit: dict[str, Callable[[], None]] = {}
        """The functions to call when the block ends, each under a name that keeps it from being added twice."""
        self._owner = os.getpid(), get_ident(), current_run.get()
        self._sender = BatchSender()
        self._changed = Condition()
        self._pending: deque[Send] = deque()
        self._pending_size = 0
        self._stored = 0
        self._problem: Exception | None = None
        self._thread: Thread | None = None
        self._is_closed = False

    def takes_sends(self) -> bool:
        """Return True if the caller is the code of the block itself, whose sends are batched.

        Other threads, and the tasks that a test runs inside the block, send as usual.
        """
        return not self._is_closed and self._owner == (os.getpid(), get_ident(), current_run.get())

    def add(self, client: Client, request: Run, connect: Connect, start: Start) -> int:
        """Queue a send as soon as there is room, and return its sequence number.

        Raises the error of an earlier send that has failed.
        """
        check_send(request, has_key=request.retry)
        send = Send(client, request, connect, start)
        with self._changed:
            if len(self._pending) >= MAX_PENDING or self._pending_size >= MAX_PENDING_SIZE:
                self._await_stored(self._stored + 1)
            if self._problem is not None:
                raise self._problem
            self._pending.append(send)
            self._pending_size += send.size
            number = self._stored + len(self._pending)
            if len(self._pending) == 1:
                self._changed.notify_all()

        if test_client() is not None:  # its tasks run at once, and may need this thread's transaction
            token = open_bulk.set(None)
            try:
                self._store_first([send])
            finally:
                open_bulk.reset(token)
            self.flush()
        elif self._thread is None:
            self._thread = Thread(target=copy_context().run, args=(self._store_all,), name="dida-bulk", daemon=True)
            self._thread.start()
        return number

    def await_send(self, number: int) -> None:
        """Wait until the send with that number is stored, even after the block. Raises an error if it never will be."""
        if number <= self._stored or os.getpid() != self._owner[0]:
            return
        with self._changed:
            self._await_stored(number)
            if number > self._stored:
                raise self._problem or UnknownOutcome("its bulk was interrupted before this send was acknowledged")

    def flush(self) -> None:
        """Wait until all sends so far are stored. If one has failed, raise its error.

        It does nothing after `close`, or in a forked child.
        """
        if self._is_closed or os.getpid() != self._owner[0]:
            return
        with self._changed:
            self._await_stored(self._stored + len(self._pending))
            if self._problem is not None:
                raise self._problem

    def finish(self) -> None:
        """Wait until all queued tasks are stored, at the end of the block.

        If a KeyboardInterrupt arrives meanwhile, a note is added to it that says how many are stored.
        """
        try:
            self.flush()
        except KeyboardInterrupt as interrupt:
            account = f"the first {self._stored:,} are stored, and the next {len(self._pending):,} may be"
            interrupt.add_note(f"Of the sends of the bulk, {account}.")
            raise

    def close(self) -> None:
        """Tell the background thread to exit.

        Sends that are still pending, as after an interrupt, are dropped. A batch that is already on its way may still
        be stored.
        """
        self._is_closed = True
        if os.getpid() == self._owner[0]:
            with self._changed:
                self._changed.notify_all()

    def _await_stored(self, count: int) -> None:
        if self._stored < count and self._problem is None:
            with sending.get()():
                self._changed.wait_for(lambda: self._stored >= count or self._problem or self._is_closed)

    def _store_all(self) -> None:
        open_bulk.set(None)
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending or self._is_closed)
                if self._is_closed or self._problem:
                    return
                sends = list(islice(self._pending, MAX_BATCH))
            self._store_first(sends)

    def _store_first(self, sends: list[Send]) -> None:
        try:
            count, problem = len(self._sender.store_first(sends).ids), None
        except Exception as caught:  # noqa: BLE001 - it is raised in the block
            count, problem = 0, caught
        with self._changed:
            self._stored += count
            self._pending_size -= sum(self._pending.popleft().size for _ in range(count))
            if problem is not None:
                self._problem = _with_send_counts(problem, self._stored, self._sender.in_doubt)
            self._changed.notify_all()


def _with_send_counts(problem: Exception, stored: int, in_doubt: int) -> Exception:
    """Add to an error how many of the block's tasks are stored and how many may be, and return it."""
    doubt = f"the next {in_doubt:,} may be" if in_doubt else "none is in doubt"
    text = f"send {stored + 1:,} of the bulk has failed: the first {stored:,} are stored, {doubt}, and the rest are not"
    if isinstance(cause := own_error(problem), DidaError):
        cause.words = (*cause.words[:-1], f"{''.join(cause.words[-1:])} ({text})")
        cause.object = {**cause.object, "stored": stored, "unconfirmed": in_doubt}
    if cause is not problem or not isinstance(problem, DidaError):
        problem.add_note(text)
    return problem
