"""Distinguishes a broken network link from a peer that has stopped, is paused or is slow.

A scheduler or worker that gets no reply probes the address in rounds. In each round it pings the address, and asks
other nodes, the witnesses, to try it too.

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
"""How many seconds a node waits for the reply to its own ping."""
WITNESS_TIMEOUT = 1.0
"""How many seconds a witness, a third node that is asked to try an address, waits for the answer."""
ROUND_PAUSE = 2.0
"""The pause before each round of probes, in seconds."""
ROUNDS = 3
"""How many consecutive rounds of probes must agree on the cause of an outage.

If another node reached the peer in each of them, the link is broken. If none did, the peer counts as stopped.
"""
MAX_WITNESSES = 3
"""The maximum number of other nodes that are asked to try an unresponsive address in one round of probes."""
DELAY_WINDOW = 10.0
"""How long a link is still reported as delaying work after the last delay, in seconds."""
STALE_OUTAGE_SECONDS = 30.0
"""How many seconds to keep probing an address that no node can reach, counted from the last failed request."""


class LinkOutage(Struct):
    """The results of probing one address that has stopped answering. Its first answer ends the outage."""

    failed_at: float
    """The time of the last failed request to the address, not counting the pings that probe it.

    It is reset to minus infinity when the address is released, so that probing can stop early.
    """
    delayed_at: float = -inf
    is_broken: bool = False
    witness: str = ""
    """The node that has reached the address in the last round, if any."""
    rounds: int = 0
    streak: int = 0
    """How many rounds of probes in a row have agreed on whether another node can reach the address."""

    def choose_witnesses(self, candidates: Sequence[str]) -> list[str]:
        """Choose the other nodes that will try the address in the next round of probes.

        If a node reached the address in the last round, only that node is asked. Otherwise the candidates take turns.
        """
        if self.witness:
            return [self.witness]
        first = self.rounds * MAX_WITNESSES
        count = min(MAX_WITNESSES, len(candidates))
        return [candidates[(first + n) % len(candidates)] for n in range(count)]

    def on_round(self, witness: str) -> None:
        """Record a round in which this node's ping failed. `witness` is a node that got an answer, or empty."""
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
        """Return True if probing can stop: the peer seems to be down, and no request to it has failed lately."""
        return not (self.witness or self.is_broken) and now >= self.failed_at + STALE_OUTAGE_SECONDS
