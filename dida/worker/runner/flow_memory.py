"""Decides whether this process has enough memory to cache more suspended flows than its usual limit.

The memory is measured, because a flow's local variables may be far larger than its events.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from math import inf

from dida.base import cgroups
from dida.worker.runner.process.table import resident_memory

MAX_RESIDENT_BYTES = 256 * 2**20
"""The resident memory size at which a process stops caching flows beyond its usual limit.

The actual bound is lower if memory is scarce.
"""
GROWING_SHARE = 0.875
"""The fraction of the memory bound up to which the flow cache may grow.

The rest is headroom for running the cached flows.
"""
INTERVAL_SECONDS = 0.05
"""How long a memory measurement is reused, to avoid measuring each time that a flow resumes."""


class FlowMemory:
    """Measures whether the process has room to cache more flows. `max_memory` is --max-runner-memory in bytes, or 0."""

    def __init__(self, now: Callable[[], float], max_memory: int) -> None:
        self._now = now
        # Several runners and nodes share a small machine or container, so each stops at an eighth of its memory.
        machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        self._bound = min(MAX_RESIDENT_BYTES, min([machine, *cgroups.limits()]) // 8)
        if max_memory:
            # Extra flows must not get the runner replaced, since all its flows would then replay.
            self._bound = min(self._bound, max_memory // 2)
        self._resident = 0
        self._measured_at = -inf

    def has_room(self) -> bool:
        """Return True if the resident memory can be measured, and is below the bound."""
        now = self._now()
        if now >= self._measured_at + INTERVAL_SECONDS:
            self._resident = resident_memory(os.getpid())
            self._measured_at = now
        return 0 < self._resident < self._bound

    def may_grow(self) -> bool:
        """Return True if the resident memory is so far below the bound that more flows can be kept."""
        return self.has_room() and self._resident < GROWING_SHARE * self._bound
