"""What a client has learned about its schedulers, from which it decides whom to ask first."""

from __future__ import annotations

from math import inf

from msgspec import Struct

from dida.base.addresses import Address

AVOIDANCE_FACTOR = 20
"""A scheduler that did not answer is avoided for this many times the seconds that the attempt has cost."""
MAX_AVOIDANCE_SECONDS = 120.0
INQUIRY_INTERVAL = 1.0
"""The least seconds between two inquiries about who leads, since a busy leader may refuse many requests."""


class SchedulerChoice(Struct, eq=False):
    """Records the leader and the schedulers that failed, which decides the order of `Nodes.schedulers`."""

    leader: Address | None = None
    """The scheduler that has answered last, or the leader that its reply has named."""
    refuser: Address | None = None
    """The scheduler whose last reply was an `unavailable` that named no leader."""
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
        """Return True if the scheduler may be asked who leads, because no such inquiry has failed recently.

        Even an avoided scheduler is asked, since it may be the only one that can serve.
        """
        return now >= self._no_inquiry_until.get(scheduler, -inf)

    def avoids(self, scheduler: Address, now: float) -> bool:
        """Return True if requests should rather go through another scheduler, which passes them on."""
        return now < self._avoided_until.get(scheduler, -inf)


def _with_pause(ends: dict[Address, float], scheduler: Address, lost: float, now: float) -> dict[Address, float]:
    """Return the end time of each scheduler's unexpired pause, adding one for `scheduler`.

    The new pause is proportional to the seconds `lost`, up to a cap.
    """
    current = {each: end for each, end in ends.items() if end > now}
    return current | {scheduler: now + min(AVOIDANCE_FACTOR * lost, MAX_AVOIDANCE_SECONDS)}
