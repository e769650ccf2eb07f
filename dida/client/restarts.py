"""Tells a system that is on its way back from one that is down, so that a sender can wait for the former.

A new leader says how far it has loaded its ledger. A node that is being replaced cannot speak for itself, so the PCS of
its machine is asked. Nothing is asked until a request has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from dida import errors
from dida.base.addresses import Address
from dida.client.discovery import Nodes
from dida.client.effects import Ask, Call
from dida.errors import DidaError
from dida.protocols.wire.loading import REPLACING, progress_in
from dida.protocols.wire.messages import Status

PROBE_TIMEOUT = 0.5
PROBE_INTERVAL = 0.5
"""The least seconds between two questions of one call."""
_TRANSIENT = (errors.UNAVAILABLE, errors.TIMED_OUT, errors.UNKNOWN_OUTCOME)


def pcs_beside(nodes: Nodes, address: Address) -> list[Address]:
    """Return the known PCSs on a node's machine."""
    known = [*nodes.servers.pcs, *map(Address.parse, nodes.others.get("pcs", {}).values())]
    return [each for each in known if each.host == address.host]


class RestartWatch:
    """Follows the failures of one call."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._asked = -inf
        self._progress = 0

    def is_returning(self, problem: DidaError, find_pcs: Callable[[], Iterable[Address]]) -> Call[bool]:
        """Return True if the call's timeout should begin again after this failure.

        A leader counts only when it has got further than before, so one that is stuck or keeps dying holds up nobody.
        """
        if problem.code not in _TRANSIENT or problem.object.get("host_is_down"):
            return False
        if (progress := progress_in(problem.object)) > self._progress:
            self._progress = progress
            return True
        if self._now() < self._asked + PROBE_INTERVAL or (pcs := next(iter(find_pcs()), None)) is None:
            return False
        self._asked = self._now()
        try:
            return REPLACING in (yield Ask(pcs, Status(), PROBE_TIMEOUT)).object
        except DidaError:
            return False
