"""The nodes that were stopped in order to be started again, so that the status can tell a restart from an outage."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from attrs import define

from dida.machine.pcs.messages import NodeEntry

MAX_RESTART_GAP_SECONDS = 10.0
"""How many seconds a node other than a worker still counts as restarting while no new process has been started.

They count from the old process's exit. The limit is short because senders wait for such a node, and the command that
restarts it may have died.
"""


@define
class _Restart:
    old_pid: int
    seconds: float
    stopped: float = inf


class PlannedRestarts:
    """Tracks deliberate restarts. Each lasts until the new process is ready or has failed, or its time is up."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._restarts: dict[str, _Restart] = {}

    def on_stop(self, entry: NodeEntry, back_within: float | None) -> None:
        """Record that a node is stopped and should be back within `back_within` seconds. None cancels its restart."""
        if back_within is None:
            self._restarts.pop(entry.id, None)
        else:
            self._restarts[entry.id] = _Restart(entry.pid, back_within)

    def on_stopped(self, id: str) -> None:
        """Record that a node's old process has exited, which starts the time limit of its restart."""
        if restart := self._restarts.get(id):
            restart.stopped = min(restart.stopped, self._now())

    def under_way(self, entries: Iterable[NodeEntry]) -> list[str]:
        """Return the ids of the nodes that are restarting."""
        self._restarts = {each.id: self._restarts[each.id] for each in entries if self._is_restarting(each)}
        return list(self._restarts)

    def _is_restarting(self, entry: NodeEntry) -> bool:
        restart = self._restarts.get(entry.id)
        if restart is None or self._now() >= restart.stopped + restart.seconds:
            return False
        if entry.pid == restart.old_pid:
            return entry.role == "worker" or self._now() < restart.stopped + MAX_RESTART_GAP_SECONDS
        return entry.state == "starting" and not entry.failures
