"""Gives memory back to the system when a node's state has shrunk.

glibc's `free` only returns the end of the heap, so one remaining record keeps all deleted ones before it resident.
"""

from __future__ import annotations

from contextlib import suppress

from dida.storage.replication.records.executed import split

MIN_FREED_BYTES = 8 * 2**20
"""The fewest bytes that are worth giving back."""
MIN_FREED_FRACTION = 1 / 8
"""The smallest fraction of the peak usage that is worth giving back, since trimming takes longer on a larger heap."""


def trim_heap() -> None:
    """Return the heap's free pages to the system. This is needed, and possible, only with glibc."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes  # most nodes never need it

        ctypes.CDLL(None).malloc_trim(0)


class FreeMemory:
    """Decides when to trim the heap."""

    def __init__(self) -> None:
        self._peak = 0

    def tick(self, used: int) -> None:
        """Record the node's memory use in bytes, and trim the heap if it has fallen far enough below its peak."""
        self._peak = max(self._peak, used)
        if self._peak - used >= max(MIN_FREED_BYTES, MIN_FREED_FRACTION * self._peak):
            split.cache_clear()  # each id that it holds may keep a whole arena of Python's small objects resident
            trim_heap()
            self._peak = used
