"""A machine's cache of virtual environments for deployments, each in a directory named by its content hash.

An environment is complete once it has the file READY, which is written last and removed first. Whoever builds or
removes it holds its lock exclusively, and whoever uses it shares the lock.
"""

from __future__ import annotations

import fcntl
import os
import sysconfig
from contextlib import suppress
from pathlib import Path

from dida.worker.runner.code.temporary import remove

READY, LOCK = "dida-ready", "dida-lock"
MAX_UNUSED_ENVIRONMENTS = 10
"""How many unused environments stay in the cache. It is the number of versions that a rollback can reach."""


def cache_directory() -> Path:
    """Return the directory of this machine's environments, which may not exist yet."""
    cache = os.environ.get("XDG_CACHE_HOME", "")
    default = os.path.join(cache if os.path.isabs(cache) else "~/.cache", "dida", "environments")
    return Path(os.path.realpath(os.path.expanduser(os.environ.get("DIDA_ENVIRONMENTS") or default)))


def site_packages(environment: Path) -> Path:
    """Return the directory of an environment's packages."""
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(environment), "platbase": str(environment)}))


def try_lock(environment: Path, exclusive: bool) -> int | None:
    """Lock an environment without blocking. Return the descriptor that holds the lock, or None if it is unavailable.

    Raises OSError.
    """
    try:
        descriptor = os.open(environment / LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    except FileNotFoundError:  # it has just been removed
        return None
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        if os.fstat(descriptor).st_nlink:
            return os.dup(descriptor)
    except BlockingIOError:
        pass
    finally:
        os.close(descriptor)
    return None


def clear(environment: Path) -> None:
    """Delete an environment's contents, except for its lock file, which the caller holds. Raises OSError."""
    (environment / READY).unlink(missing_ok=True)
    for each in environment.iterdir():
        if each.is_dir() and not each.is_symlink():
            remove(str(each))
        elif each.name != LOCK:
            each.unlink()


def remove_unused(cache: Path) -> None:
    """Remove the environments that no process has locked.

    The `MAX_UNUSED_ENVIRONMENTS` most recently used ones are spared, provided that they were fully built.
    """
    found = []
    for each in cache.glob(f"{'[0-9a-f]' * 16}/{LOCK}"):
        with suppress(OSError):
            found.append((os.stat(ready).st_mtime if (ready := each.with_name(READY)).exists() else 0.0, each.parent))
    kept = 0
    for _, environment in sorted(found, reverse=True):
        with suppress(OSError):
            if (lock := try_lock(environment, exclusive=True)) is None:
                continue
            try:
                if kept < MAX_UNUSED_ENVIRONMENTS and (environment / READY).exists():
                    kept += 1
                else:
                    clear(environment)
                    (environment / LOCK).unlink()
                    environment.rmdir()
            finally:
                os.close(lock)
