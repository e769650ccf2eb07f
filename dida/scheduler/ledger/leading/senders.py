"""Decides which senders the leader's next commit waits for, so that they share it (group commit).

A sender that submits runs in a loop is back right after its reply. If the next commit began without it, two groups of
senders would alternate, and each would wait for the other's commit.

Invariant: **a commit waits only for senders that came back at once the last time, and only while nobody but senders
is waiting for it.** So a lone sender, a workflow and occasional senders cause no wait.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping

from attrs import Factory, define

RETURN_SECONDS = 0.002
"""The most seconds for which a commit waits for the senders that the previous one has answered."""
LOOP_SECONDS = 2 * RETURN_SECONDS
"""A sender counts as sending in a loop if its next run arrives within this many seconds of its reply."""


@define
class Senders:
    """The connections that submit runs to the leader, each with any name that tells it from the others."""

    expected: set[Hashable] = Factory(set)
    """The senders for which the next commit is waiting now."""
    _held: dict[Hashable, bool] = Factory(dict)
    """The senders that wait for the next commit, each with True if it is sending in a loop."""
    _answered_at: dict[Hashable, float] = Factory(dict)
    """When each sender got its last reply. Only recent replies are kept."""
    _is_needed: bool = False
    """True if somebody other than a sender is waiting for the next commit."""

    def on_send(self, sender: Hashable, now: float) -> None:
        """Note that a sender waits for the next commit."""
        answered_at = self._answered_at.get(sender)
        self._held[sender] = answered_at is not None and now - answered_at <= LOOP_SECONDS
        self.expected.discard(sender)

    def on_other_waiter(self) -> None:
        """Note that the next commit must not wait, since a workflow or another kind of request needs it."""
        self._is_needed = True
        self.expected.clear()

    def take_batch(self) -> dict[Hashable, bool]:
        """Return the senders of the commit that begins now, for `on_answered`."""
        batch, self._held, self._is_needed = self._held, {}, False
        self.expected.clear()
        return batch

    def on_answered(self, batch: Mapping[Hashable, bool], now: float) -> None:
        """Note the replies of a commit, and choose the senders that the next one waits for."""
        recent = {sender: at for sender, at in self._answered_at.items() if now - at <= LOOP_SECONDS}
        self._answered_at = recent | dict.fromkeys(batch, now)

        looping = {sender for sender, is_looping in batch.items() if is_looping and sender not in self._held}
        if not self._is_needed and len(looping) + len(self._held) > 1:
            self.expected = looping
