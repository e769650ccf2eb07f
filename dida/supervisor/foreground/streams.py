"""Discards output to standard streams that nobody reads, so that a command's last lines cannot block its exit."""

from __future__ import annotations

import os
import select
from contextlib import suppress

from dida.process.clock import monotonic

STDOUT = 1
STDERR = 2
FLUSH_TIMEOUT = 5.0
"""Seconds for which an exiting command waits for the reader of its output."""


def discard(descriptor: int) -> None:
    """Send all further output of a descriptor to the null device."""
    with open(os.devnull, "wb") as nothing:
        os.dup2(nothing.fileno(), descriptor)


def discard_blocked_streams() -> None:
    """Discard the output of each standard stream that stays full for FLUSH_TIMEOUT seconds."""
    give_up = monotonic() + FLUSH_TIMEOUT
    for descriptor in (STDOUT, STDERR):
        with suppress(OSError):  # it is closed
            _, writable, _ = select.select([], [descriptor], [], max(0.0, give_up - monotonic()))
            if not writable:
                discard(descriptor)
