"""The deadline of a call that sends runs. A user's timeout is fixed, but a default one is extended during a restart.

A new leader says how far it has loaded its ledger. A node that is being replaced cannot answer, so the PCS of its
machine is asked. Nothing is asked until a request has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from msgspec import Struct

from dida import errors
from dida.base.addresses import Address
from dida.client.effects import Ask, Call, Pause
from dida.client.requests.discovery import FIND, Discovery, Nodes
from dida.errors import DidaError, Unavailable
from dida.functions.origin import sending
from dida.process.clock import monotonic
from dida.protocols.wire.loading import REPLACING, progress_in
from dida.protocols.wire.messages import Status

PROBE_TIMEOUT = 0.5
PROBE_INTERVAL = 0.5
"""The minimum seconds between one call's checks of whether a node is restarting."""
_TRANSIENT = (errors.UNAVAILABLE, errors.TIMED_OUT, errors.UNKNOWN_OUTCOME)
RECONNECT_SECONDS = 0.5


def pcs_beside(nodes: Nodes, address: Address) -> list[Address]:
    """Return the addresses of the known process managers (PCS) on a node's machine."""
    known = [*nodes.servers.pcs, *map(Address.parse, nodes.others.get("pcs", {}).values())]
    return [each for each in known if each.host == address.host]


class Deadline(Struct):
    """The deadline of one call. All times are in seconds, as returned by the clock function `now`."""

    ends: float
    began: float
    now: Callable[[], float] = monotonic
    is_explicit: bool = False
    """True if the user has set the timeout."""
    latest: float = inf
    """The latest time to which `renew` may extend `ends`."""
    excused: float = 0.0
    """The total seconds by which `ends` has been extended."""
    _asked: float = -inf
    _progress: int = 0

    @staticmethod
    def of(talk: Discovery, patience: float) -> Deadline:
        """Return the deadline for a call that begins now.

        A timeout that the user has set is used as it is. A default timeout is raised to at least `patience` seconds.
        """
        seconds = talk.deadline if talk.has_explicit_deadline else max(talk.deadline, patience)
        now = talk.now()
        return Deadline(now + seconds, now, talk.now, talk.has_explicit_deadline)

    def left(self) -> float:
        """Return the seconds until the end, which are negative after it."""
        return self.ends - self.now()

    def renew(self, at: float) -> None:
        """Extend the deadline as if the call had begun at the time `at`.

        The deadline never moves earlier, or beyond `latest`. Nothing changes if the user has set the timeout.
        """
        extra = min(at - self.began - self.excused, self.latest - self.ends)
        if extra > 0 and not self.is_explicit:
            self.excused += extra
            self.ends += extra

    def is_returning(self, problem: DidaError, find_pcs: Callable[[], Iterable[Address]]) -> Call[bool]:
        """Return True if there is a sign that a request has failed because the system is restarting.

        One sign is a new leader that has loaded more of its state than at the last check. Progress is required, so that
        a stuck or crashing leader delays nobody. The other sign is a process manager (PCS) that says it is replacing
        nodes. The PCS is asked at most once per `PROBE_INTERVAL`, so False does not rule out a restart.
        """
        timeout = min(PROBE_TIMEOUT, self.left()) if self.is_explicit else PROBE_TIMEOUT
        if timeout <= 0 or problem.code not in _TRANSIENT or problem.object.get("host_is_down"):
            return False
        if (progress := progress_in(problem.object)) > self._progress:
            self._progress = progress
            return True
        if self.now() < self._asked + PROBE_INTERVAL or (pcs := next(iter(find_pcs()), None)) is None:
            return False
        self._asked = self.now()
        try:
            return REPLACING in (yield Ask(pcs, Status(), timeout)).object
        except DidaError:
            return False


def find_system(talk: Discovery, timeout: float = FIND, retry: bool = False) -> Call[None]:
    """Find the nodes, asking each for at most `timeout` seconds. Raises Unavailable.

    Without `retry`, it fails at once if no node accepts a connection. If one does but is slow, it tries again with
    twice the timeout, until the conversation's deadline.
    """
    with sending.get()() as patience:
        deadline = Deadline.of(talk, patience)
        while True:
            try:
                return (yield from talk.find(timeout=timeout))
            except Unavailable:
                retry |= talk.slow_nodes > 0
                left = deadline.left() - RECONNECT_SECONDS
                if not retry or left <= 0:
                    raise
            yield Pause(RECONNECT_SECONDS)
            silent = talk.slow_nodes + len(talk.nodes.unreachable)
            timeout = min(2 * timeout, left / max(1, silent))  # they are asked in turn
