"""Tells a broken link of a scheduler or a worker from a node that has stopped, is paused or is slow.

A node that has got no reply examines the address in rounds. In each round it pings the address, and asks other nodes,
the witnesses, to try it too.

**A link is broken only if, in several rounds in a row, a witness got an answer and this node did not.** A witness
begins later and waits less, so a node that is merely slow fails the witness first. A restart or the end of a pause can
fall between the two tries, but only in one round.

Storage nodes have their own evidence, in `dida.storage.replication.links`, since they exchange heartbeats anyway.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from msgspec import Struct

PING_TIMEOUT = 2.0
WITNESS_TIMEOUT = 1.0
"""The seconds for which the node itself and a witness wait for the address."""
ROUND_PAUSE = 2.0
"""The seconds before each round."""
ROUNDS = 3
"""The rounds in a row that make a link broken, and those without a witness after which its node counts as stopped."""
MAX_WITNESSES = 3
"""The most nodes that are asked in one round."""
DELAY_WINDOW = 10.0
"""The seconds for which a link counts as delaying work after it last did."""
FORGET_AFTER = 30.0
"""The seconds after its last use for which an address is examined that nobody reaches."""


class LinkOutage(Struct):
    """What is known of one address since it has stopped answering. Its first answer ends the outage."""

    failed_at: float
    """When a request other than a round's ping last failed."""
    delayed_at: float = -inf
    is_broken: bool = False
    witness: str = ""
    """The node that has reached the address in the last round, if any."""
    rounds: int = 0
    streak: int = 0
    """The rounds in a row that all had a witness, or all had none."""

    def choose_witnesses(self, candidates: Sequence[str]) -> list[str]:
        """Return the last witness, or else the candidates whose turn it is."""
        if self.witness:
            return [self.witness]
        first = self.rounds * MAX_WITNESSES
        count = min(MAX_WITNESSES, len(candidates))
        return [candidates[(first + n) % len(candidates)] for n in range(count)]

    def on_round(self, witness: str) -> None:
        """Take a round in which the ping has failed. `witness` is empty if no other node has got an answer either."""
        if bool(witness) != bool(self.witness):
            self.streak = 0
        self.witness = witness
        self.rounds += 1
        self.streak += 1
        if self.streak >= ROUNDS:
            self.is_broken = bool(witness)

    def delays_work(self, now: float) -> bool:
        """Return True if work has waited for this link lately."""
        return now < self.delayed_at + DELAY_WINDOW

    def is_stale(self, now: float) -> bool:
        """Return True if the node has stopped, and is no longer asked for."""
        return not (self.witness or self.is_broken) and now >= self.failed_at + FORGET_AFTER
