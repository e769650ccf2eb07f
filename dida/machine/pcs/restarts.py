"""Restarts the failed nodes of a PCS (process creation service), with exponential backoff."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from attrs import evolve
from twisted.logger import Logger

from dida.machine.pcs.node_process import NodeProcess

FIRST_DELAY = 0.5
"""Delay of the first restart, in seconds; it doubles with each failure in a row."""
LONGEST_DELAY = 30.0
"""Longest delay of a restart, in seconds."""

_log = Logger("dida.pcs.restarts")


class Restarts:
    """Schedules the restarts of failed nodes.

    `restart` starts a node's process again, or raises OSError. `show` prints a line under a node's id.
    """

    def __init__(
        self,
        reactor: Any,
        restart: Callable[[NodeProcess], None],
        show: Callable[[str, bytes], None],
        first_delay: float = FIRST_DELAY,
    ) -> None:
        self._reactor = reactor
        self._restart = restart
        self._show = show
        self._first_delay = first_delay

    def ended(self, node: NodeProcess) -> None:
        """Schedule the restart of a node that has exited, if it has failed.

        A node is not restarted if it was asked to stop, exited gracefully, or belongs to a console (`entry.owner`).
        """
        entry = node.entry
        if not node.words or entry.owner or not entry.last_failure:
            return
        delay = min(LONGEST_DELAY, self._first_delay * 2 ** min(entry.failures - 1, 20))
        node.entry = evolve(entry, restarting=True)
        node.again = self._reactor.callLater(delay, self._start, node)
        text = f"{entry.id} has ended ({entry.ended}): it restarts in {delay:g} s"
        _log.info("{text}", text=text)
        self._show(entry.id, f"({text})".encode())

    def _start(self, node: NodeProcess) -> None:
        node.again = None
        try:
            self._restart(node)
        except OSError as problem:
            _log.error("cannot restart {id}: {problem}", id=node.entry.id, problem=problem.strerror)
            node.entry = evolve(node.entry, failures=node.entry.failures + 1)
            self.ended(node)
