"""Detects when a process runs out of a resource: file descriptors, memory, threads or disk space.

Descriptors run out gradually, so some are kept in reserve. A node that has only those left accepts no more connections,
and a worker no more steps. With the reserve it can still reach other nodes and pass its work on.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress

from dida.base.platforms import WINDOWS
from dida.errors import Unavailable

if not WINDOWS:
    import resource

RESERVED_DESCRIPTORS = 32
"""The number of file descriptors that are kept in reserve, or a quarter of the limit if that is less."""
WANTED_DESCRIPTOR_LIMIT = 65_536
"""The value to which a node raises its limit on open file descriptors, if the hard limit allows."""
LACKS = {
    errno.EMFILE: "file descriptors (ulimit -n)",
    errno.ENFILE: "file descriptors (of the machine)",
    errno.ENOMEM: "memory",
    errno.EAGAIN: "processes or threads (ulimit -u)",
    errno.ENOSPC: "disk space",
}


class Lacking(Unavailable):
    """This process has run out of the resource `what`. Another process may be able to do the work."""

    def __init__(self, what: str) -> None:
        super().__init__(f"this process has no more {what}")
        self.what = what


def lack_of(problem: BaseException) -> str:
    """Return the name of the exhausted resource that caused an exception, or an empty string."""
    if isinstance(problem, Lacking):
        return problem.what
    if isinstance(problem, MemoryError):
        return "memory"
    if isinstance(problem, RuntimeError) and "can't start new thread" in str(problem):
        return "threads (ulimit -u)"
    return LACKS.get(problem.errno or 0, "") if isinstance(problem, OSError) else ""


def raise_descriptor_limit() -> None:
    """Try to raise the soft limit on open files, which is usually 1,024, to `WANTED_DESCRIPTOR_LIMIT`.

    If the hard limit is lower, raise it only to the hard limit. A failure is ignored.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = WANTED_DESCRIPTOR_LIMIT if hard == resource.RLIM_INFINITY else min(WANTED_DESCRIPTOR_LIMIT, hard)
    if 0 <= soft < wanted:
        with suppress(OSError, ValueError):  # macOS has a further limit, below the hard one
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def lack_of_descriptors() -> str:
    """Check whether only the reserved file descriptors are left.

    Return the name of the exhausted resource if so, and otherwise an empty string. On Windows, nothing is checked.
    """
    if WINDOWS:
        return ""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        lowest = os.dup(0)  # the lowest number that is free
    except OSError as problem:
        return LACKS.get(problem.errno or 0, "") if problem.errno != errno.EBADF else ""
    os.close(lowest)
    few = limit != resource.RLIM_INFINITY and lowest >= limit - min(RESERVED_DESCRIPTORS, limit // 4)
    return LACKS[errno.EMFILE] if few else ""
