"""A task's soft and hard time limits, which hold only in a process of a pool."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Timer, get_ident
from typing import Any

from celery.exceptions import SoftTimeLimitExceeded
from msgspec.structs import replace

from dida.celery.message import TaskMessage
from dida.functions.link import StepLink
from dida.protocols.clock import monotonic
from dida.protocols.wire.options import MAX_DELAY

SHORTEST = 0.001
_SEEN_RETRY = "dida_retry"
"""The property of a message that names the last `dida retry` from before the message was made."""


def with_limits_of_code(message: TaskMessage, task: Any, retry_id: str) -> TaskMessage:
    """Raise the limits of a message that is older than a `dida retry` to the task's, which may have been corrected."""
    if not retry_id or message.properties.get(_SEEN_RETRY) == retry_id:
        return message
    conf = task.app.conf
    in_code = task.time_limit or conf.task_time_limit, task.soft_time_limit or conf.task_soft_time_limit
    sent = message.headers.get("timelimit") or (None, None)
    hard, soft = (max(filter(None, pair), default=None) for pair in zip(sent, in_code, strict=True))
    if hard and sent[1] and soft >= hard:  # the task would be killed before it could handle its soft limit
        soft = sent[1]
    return replace(message, headers={**message.headers, "timelimit": [hard, soft]})


def made_after(message: TaskMessage, retry_id: str) -> TaskMessage:
    """Mark the message of a `self.retry()`, whose limits are the task's own choice."""
    return replace(message, properties={**message.properties, _SEEN_RETRY: retry_id}) if retry_id else message


class TimeLimits:
    """The limits of one attempt. Its worker enforces the hard one, by killing the process."""

    def __init__(self, link: StepLink, is_repeatable: bool) -> None:
        self._link = link
        self._is_repeatable = is_repeatable
        self._hard_deadline: float | None = None
        self._has_soft_limit = False

    def on_begin(self, hard_limit: float | None) -> None:
        """Note the limit that the worker has just been given."""
        self._hard_deadline = monotonic() + hard_limit if hard_limit else None

    @contextmanager
    def soft_limit(self, seconds: float, on_timeout: Callable[[], None]) -> Iterator[None]:
        """Raise Celery's exception in the main thread. Like Celery, this leaves SIGALRM to the task."""

        def interrupt(number: int, frame: object) -> None:
            if self._has_soft_limit:
                on_timeout()
                raise SoftTimeLimitExceeded

        self._has_soft_limit = True
        signal.signal(signal.SIGUSR1, interrupt)
        timer = Timer(seconds, signal.pthread_kill, (get_ident(), signal.SIGUSR1))
        timer.start()
        try:
            yield
        finally:
            self.stop_soft_limit()
            timer.cancel()

    def stop_soft_limit(self) -> None:
        """Call this when the body has ended, so that no exception comes between its outcome and its callbacks."""
        self._has_soft_limit = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep both limits from ending a task that is waiting for the leader, as during a failover."""
        left = None if self._hard_deadline is None else max(SHORTEST, self._hard_deadline - monotonic())
        if left:
            self._link.on_begin(MAX_DELAY, self._is_repeatable)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]) if self._has_soft_limit else None
        try:
            yield
        finally:
            if left:
                self._link.on_begin(left, self._is_repeatable)
                self.on_begin(left)
            if mask is not None:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
