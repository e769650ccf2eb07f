"""Decides which of DIDA's own steps any worker may execute.

There are two kinds: an *ending* records how a task has ended, and a *sending* sends a periodic task.

The leader and the workers both follow these rules. Such steps go first in their queue, and its pause, its label and the
reservations of workers do not apply to them.

A sending must also be on time, so it ignores the limits and the rate of its queue, and may use a worker's extra
threads. Endings come in floods and call the application's handlers, so they obey the limits of their queue.
"""

from __future__ import annotations

from dida.base.adapters import PERIODIC_SENDER
from dida.protocols.wire.runs import CallInfo

MAX_SENDINGS = 50
"""The most steps sending periodic tasks that the leader runs at a time."""
SENDING_THREADS = 4
"""The extra threads, beyond `--threads`, that a worker has for sending periodic tasks."""


def is_sending(operator: str) -> bool:
    """Return True for a step that sends a periodic task."""
    return operator.startswith(PERIODIC_SENDER)


def is_ending(call: CallInfo | None) -> bool:
    """Return True for a step that records how a task has ended."""
    return call is not None and call.ending is not None


def is_exempt(operator: str, call: CallInfo | None) -> bool:
    """Return True for an internal step that any worker may execute, even if its queue is paused or has a label."""
    return is_ending(call) or is_sending(operator)
