"""The blob store of tests: one temporary directory for the whole process."""

from __future__ import annotations

import atexit
import os
from functools import cache
from shutil import rmtree
from tempfile import mkdtemp

from dida.blobs.store import prepare


@cache
def local_blobs() -> str:
    """Return the location of the tests' temporary blob store, creating it on the first call."""
    path, pid = mkdtemp(prefix="dida-blobs-"), os.getpid()
    atexit.register(lambda: rmtree(path, ignore_errors=True) if os.getpid() == pid else None)
    return prepare(path)
