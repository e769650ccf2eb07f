"""Decides which steps any worker may take. The leader and the workers both follow this.

There are two kinds: one records how a task has ended, and the other sends a periodic task. They are DIDA's own work,
so they go first in their queue, and its pause, its label and the reservations of workers do not apply to them.

A sending must also be on time, so it has no limit or rate either, and does not wait for a worker's threads. Endings
come in floods and call the application's handlers, so they keep to the limits of their queue.
"""

from __future__ import annotations

from dida.base.adapters import PERIODIC_SENDER
from dida.protocols.wire.runs import CallInfo

MAX_SENDINGS = 50
"""The most sendings that the leader has launched at a time."""
SENDING_THREADS = 4
"""The threads that a worker has for them beyond `--threads`."""


def is_sending(operator: str) -> bool:
    """Return True for a step that sends a periodic task."""
    return operator.startswith(PERIODIC_SENDER)


def is_ending(call: CallInfo | None) -> bool:
    """Return True for a step that records how a task has ended."""
    return call is not None and call.ending is not None


def is_exempt(operator: str, call: CallInfo | None) -> bool:
    """Return True for a step that any worker may take."""
    return is_ending(call) or is_sending(operator)
