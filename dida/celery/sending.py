"""Lets a second process repeat a piece of a canvas without sending any of its tasks twice."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import sha256
from itertools import count
from uuid import UUID

import celery.app.base
import celery.canvas
from celery._state import get_current_task
from kombu.exceptions import OperationalError
from kombu.utils.uuid import uuid as random_uuid

from dida.celery.message import TaskMessage
from dida.functions.warnings import collector

holds_back: ContextVar[Callable[[TaskMessage, str], bool] | None] = ContextVar("holds_back", default=None)
"""A hook that can stop a message from being sent while a task runs. It gets the message and the queue.

It returns True for the task's own retry. That retry is not sent, but continues the current run.
"""


class Unroutable(OperationalError):
    """A message is routed to no queue. Unlike an outage, this is permanent."""


class Series:
    """Derives the idempotency keys, task ids and group ids within one `sent_once` block from the block's key."""

    def __init__(self, key: str, is_canvas: bool, may_be_repeat: bool = False) -> None:
        self.may_be_repeat = may_be_repeat
        """True if a lost attempt may have done a part of the block."""
        self.is_canvas = is_canvas
        """True if Celery is continuing a canvas, and False for a periodic task."""
        self.sent = 0
        """The number of messages that the block has stored."""
        self.sender = _sender()
        self._key = key
        self._keys = count()
        self._ids = count()

    def next_key(self) -> str:
        """Return the idempotency key of the next message."""
        return f"{self._key}/{next(self._keys)}"

    def next_id(self) -> str:
        """Return the id of the next task or group that needs one."""
        return str(self.uuid_for(str(next(self._ids))))

    def uuid_for(self, name: str) -> UUID:
        """Return a UUID that depends only on the block's key and on `name`."""
        return UUID(bytes=sha256(f"{self._key} {name}".encode()).digest()[:16], version=4)

    def key_for(self, name: str) -> str:
        """Return the key for a block within this one. It is about as long, however deep the blocks are nested."""
        return f"{self._key.rpartition('/')[0]}/{self.uuid_for(name).hex}"


_series: ContextVar[Series | None] = ContextVar("series", default=None)


def current_series() -> Series | None:
    """Return the `Series` that generates keys and ids for the enclosing `sent_once` block, or None.

    The result is also None inside an errback that Celery calls inline. Such an errback may send different tasks each
    time.
    """
    series = _series.get()
    return series if series is not None and series.sender == _sender() else None


@contextmanager
def sent_once(key: str, is_canvas: bool = True, may_be_repeat: bool = False) -> Iterator[Series]:
    """Deduplicate the tasks sent in the block against those of an earlier block with the same key.

    Tasks are matched by their position, so both blocks must send them in the same order. This does not cover the tasks
    that an inline errback sends (see `current_series`).
    """
    for module in (celery.app.base, celery.canvas):  # Celery has no setting for the source of its ids
        if module.uuid is random_uuid:
            module.uuid = _uuid
    series = Series(key, is_canvas, may_be_repeat)
    token = _series.set(series)
    try:
        yield series
    finally:
        _series.reset(token)


def _sender() -> tuple[object, object]:
    """Return a value that identifies the running task and its attempt.

    The attempt is included because in a test, a task runs nested inside the task that sent it.
    """
    return get_current_task(), collector.get()


def _uuid() -> str:
    series = current_series()
    return series.next_id() if series else str(random_uuid())
