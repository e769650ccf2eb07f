"""Detects the available memory and cores, and works out a node's memory limit (`--max-memory`)."""

from __future__ import annotations

import os
from contextlib import suppress
from math import ceil
from pathlib import Path

from twisted.logger import Logger

from dida.base.cgroups import CGROUPS, OWN_GROUPS, groups, inherited_limits, limits
from dida.base.sizes import MIB

BUFFER_BYTES = 8 * MIB
"""Memory for requests, replies and messages in flight, in bytes."""
MAX_OVERHEAD_SHARE = 0.75
"""The largest fraction of a storage node's memory limit that is set aside for the process's own overhead.

This cap leaves room for some records even under a small limit.
"""

_log = Logger()


def half_of_memory() -> int:
    """Return half of the memory of the machine, or of this process's control group, in bytes."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([machine, *limits()]) // 2


def default_max_memory(root: str = CGROUPS, of_process: str = OWN_GROUPS) -> int:
    """Return the default memory limit: half of what the machine and this process's visible cgroups allow.

    A parent cgroup may be hidden, as in a container. If it allows less, only log a warning. A lower result would make a
    node that already holds more data refuse writes.
    """
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    visible = min([machine, *limits(root, of_process)])
    inherited = min([visible, *inherited_limits(root, of_process)])
    if inherited < visible:
        text = (
            "a parent control group limits the memory to {limit} MiB, but the storage counts on {default} MiB:"
            " set max-memory (--max-memory for a daemon) to at most half of that limit"
        )
        _log.warn(text, limit=inherited // MIB, default=visible // 2 // MIB)
    return visible // 2


def cores(root: str = CGROUPS, of_process: str = OWN_GROUPS) -> int:
    """Return the number of cores that this process may use, within the quotas of its control groups."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in (Path(root), *groups("cpu", root, of_process)):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):
                quota, period = (int(word) for name in names for word in (group / name).read_bytes().split())
                if quota > 0:  # without a quota it is "max" or -1
                    count = min(count, ceil(quota / period))
    return count


def own_memory(most: int) -> int:
    """Estimate a node's memory overhead without records, in bytes: its current resident size plus `BUFFER_BYTES`.

    The result is capped at `MAX_OVERHEAD_SHARE` of the limit `most`.
    """
    return min(_resident() + BUFFER_BYTES, int(MAX_OVERHEAD_SHARE * most))


def _resident() -> int:
    import psutil  # only storage nodes need it

    try:
        return int(psutil.Process().memory_info().rss)
    except (OSError, psutil.Error):
        return 48 * MIB
