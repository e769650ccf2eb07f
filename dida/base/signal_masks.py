"""Protects a child process from signals until it has set its handlers.

A terminal that closes signals a whole process group, including a child whose interpreter is still starting. A child
inherits blocked signals, so they stay pending until it unblocks them. The parent's own are only delayed.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def blocked_signals(*numbers: int) -> Iterator[None]:
    """Block signals in this thread, and in the processes that it starts meanwhile, which must unblock them."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
