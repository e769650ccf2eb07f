"""Limit processes to a share of one core with a cgroup, as a container's CPU limit does. Needs root."""

import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

from tools.harness.nodes import until

HIERARCHY = Path("/sys/fs/cgroup")
PERIOD = 100_000
"""Microseconds, as in Docker and Kubernetes."""


class NoCpuController(Exception):
    """This process cannot make a cgroup with a CPU limit."""


def _own_cgroup():
    """Return this process's cgroup, and the nearest one whose children can be limited."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for _, controllers, path in lines:
        if "cpu" in controllers.split(","):  # version 1
            own = HIERARCHY / "cpu" / path.lstrip("/")
            return own, own
    own = HIERARCHY / lines[-1][2].lstrip("/")
    for each in (own, *own.parents):
        with suppress(FileNotFoundError):
            if "cpu" in (each / "cgroup.subtree_control").read_text().split():
                return own, each
    raise NoCpuController("no cgroup delegates the cpu controller")


def _move(pids, cgroup):
    for pid in pids:
        with suppress(ProcessLookupError):
            (cgroup / "cgroup.procs").write_text(str(pid))


class CpuLimit:
    """A cgroup that exists until `close`."""

    def __init__(self, cores):
        self._own, parent = _own_cgroup()
        self._cgroup = parent / f"dida-test-{uuid.uuid4().hex[:8]}"
        try:
            self._cgroup.mkdir()
        except OSError as problem:
            raise NoCpuController(str(problem)) from None
        quota = round(cores * PERIOD)
        if (self._cgroup / "cpu.max").exists():
            (self._cgroup / "cpu.max").write_text(f"{quota} {PERIOD}")
        else:
            (self._cgroup / "cpu.cfs_period_us").write_text(str(PERIOD))
            (self._cgroup / "cpu.cfs_quota_us").write_text(str(quota))

    def _members(self):
        return set(map(int, (self._cgroup / "cgroup.procs").read_text().split()))

    def throttled_periods(self):
        """Return how often the processes have used up their share."""
        return int(dict(map(str.split, (self._cgroup / "cpu.stat").read_text().splitlines()))["nr_throttled"])

    @contextmanager
    def on(self, processes):
        """Limit the processes that a function lists, and all that they start meanwhile."""
        try:
            while outside := set(processes()) - self._members():
                _move(outside, self._cgroup)
            yield
        finally:
            until("the cgroup is empty", lambda: _move(self._members(), self._own) or not self._members())

    def close(self):
        self._cgroup.rmdir()
