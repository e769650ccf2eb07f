"""Reports the free disk space that a storage node needs to back up a state that it must discard.

The amount is an upper bound, so it is only advice. The node may rejoin with less, or may no longer have to discard its
state.
"""

from __future__ import annotations

import os
from contextlib import suppress
from math import ceil
from pathlib import Path

from dida.storage.disk.writer import RESERVE_FILE, reserve_size

MIB = 2**20


def describe_shortage(folder: Path, size: int) -> str:
    """Return a message about the free space needed to write `size` bytes, or "" if no shortage is known."""
    with suppress(OSError):  # the node is about to exit because of its disk
        if not (folder / RESERVE_FILE).exists():
            size += 2 * reserve_size(folder)  # it joins no group before that is free
        needed_mib = ceil(size / MIB)

        space = os.statvfs(folder)
        free_mib = space.f_bavail * space.f_frsize // MIB
        if free_mib < needed_mib:
            return f"it needs up to {needed_mib:,} MiB free in {folder}, which has {free_mib:,} MiB"
    return ""
