"""What a client has learned about its schedulers, from which it decides whom to ask first."""

from __future__ import annotations

from math import inf

from msgspec import Struct

from dida.base.addresses import Address

AVOIDANCE_FACTOR = 20
"""For each second spent waiting in vain for a scheduler, the client avoids it for this many seconds.

The period is at most `MAX_AVOIDANCE_SECONDS`.
"""
MAX_AVOIDANCE_SECONDS = 120.0
INQUIRY_INTERVAL = 1.0
"""The minimum time, in seconds, between two searches for another leader.

A refused request triggers such a search, and a busy leader may refuse many requests.
"""


class SchedulerChoice(Struct, eq=False):
    """Remembers which scheduler is the leader, and which schedulers have recently failed to answer.

    The client uses this to order `Nodes.schedulers`.
    """

    leader: Address | None = None
    """The scheduler that has answered last, or the leader that its reply has named."""
    refuser: Address | None = None
    """The scheduler that refused the latest request as `unavailable` without naming a leader, if any.

    It is cleared when the search for another leader begins.
    """
    refuser_knows_no_leader: bool = False
    """True if the last reply of `refuser` said that there is no leader."""
    inquired_at: float = -inf
    _avoided_until: dict[Address, float] = {}
    _no_inquiry_until: dict[Address, float] = {}

    def on_time_lost(self, scheduler: Address, seconds: float, now: float) -> None:
        """Avoid a scheduler that has not answered, for a period proportional to the `seconds` lost on it."""
        self._avoided_until = _with_pause(self._avoided_until, scheduler, seconds, now)

    def on_failed_inquiry(self, scheduler: Address, seconds: float, now: float) -> None:
        """Note that a scheduler could not be asked who leads."""
        self._no_inquiry_until = _with_pause(self._no_inquiry_until, scheduler, seconds, now)

    def may_inquire_of(self, scheduler: Address, now: float) -> bool:
        """Return True if the client may ask this scheduler who the leader is.

        The answer is False for a while after such a question has failed, unless the scheduler was merely slow. Failures
        of ordinary requests do not count, since this scheduler may be the only one that can serve.
        """
        return now >= self._no_inquiry_until.get(scheduler, -inf)

    def avoids(self, scheduler: Address, now: float) -> bool:
        """Return True if this scheduler has recently failed to answer.

        The client then prefers to have another scheduler forward its requests.
        """
        return now < self._avoided_until.get(scheduler, -inf)


def _with_pause(ends: dict[Address, float], scheduler: Address, lost: float, now: float) -> dict[Address, float]:
    """Return a copy of `ends` in which `scheduler` is avoided for a while from `now`.

    `ends` maps each scheduler to the time until which it is avoided. Expired entries are dropped. The new period is
    proportional to the seconds `lost` waiting, up to a maximum.
    """
    current = {each: end for each, end in ends.items() if end > now}
    return current | {scheduler: now + min(AVOIDANCE_FACTOR * lost, MAX_AVOIDANCE_SECONDS)}
