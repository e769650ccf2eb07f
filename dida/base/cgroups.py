"""The control groups of this process, and their memory limits."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

CGROUPS = "/sys/fs/cgroup"
OWN_GROUPS = "/proc/self/cgroup"


def limits(root: str = CGROUPS, of_process: str = OWN_GROUPS) -> Iterator[int]:
    """Return the memory limits of this process's control groups, of version 2 or 1."""
    for group in groups("memory", root, of_process):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # without a limit it is "max"
                yield int((group / name).read_bytes())


def inherited_limits(root: str = CGROUPS, of_process: str = OWN_GROUPS) -> Iterator[int]:
    """Yield the cgroup v1 hierarchical memory limits, which cover ancestor groups that a container cannot see."""
    for group in groups("memory", root, of_process):
        with suppress(OSError, ValueError):
            for line in (group / "memory.stat").read_bytes().splitlines():
                if line.startswith(b"hierarchical_memory_limit "):
                    yield int(line.partition(b" ")[2])


def groups(controller: str, root: str, of_process: str) -> Iterator[Path]:
    """Yield the directories of this process's control group and its ancestors. In a container, some do not exist."""
    try:
        lines = Path(of_process).read_text(encoding="utf-8").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        top = Path(root, controller) if controllers else Path(root)
        parts = path.strip("/").split("/")
        for depth in range(len(parts) + 1):
            yield top.joinpath(*parts[:depth])
