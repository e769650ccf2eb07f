"""The ways in which the link between two living nodes can be broken, for as long as a test likes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import combinations

from attrs import Factory, define

Pair = tuple[str, str]

TWO_WAY = ("drop", "refuse")
"""The symmetric link faults: all bytes between two nodes are held, or all their connections are refused."""
ONE_WAY = ("lose>", "drop>", "refuse>")
"""The one-way link faults.

`lose>` holds all bytes from the first node to the second. With `drop>` and `refuse>`, only the connections that the
first node opens hang or are refused.
"""


@define
class BrokenLinks:
    """The broken links, as (source, target) pairs. Held messages arrive after the repair, as with TCP."""

    losing: set[Pair] = Factory(set)
    """The (source, target) pairs for which no byte passes in that direction."""
    hanging: set[Pair] = Factory(set)
    """The (source, target) pairs whose connections hang in both directions.

    Only the connections that the source opens are affected.
    """
    refusing: set[Pair] = Factory(set)
    ever_refused: set[str] = Factory(set)
    """The nodes that have ever been the target of a link that refuses connections.

    Their peers may have concluded that these nodes were dead.
    """
    held: list[Callable[[], None]] = Factory(list)
    is_any_broken: bool = False

    def damage(self, kind: str, one: str, other: str) -> list[Pair]:
        """Break a link with a fault of the given kind, and return the connections that this resets."""
        self.is_any_broken = True
        pairs = [(one, other), (other, one)] if kind in TWO_WAY else [(one, other)]
        if kind.startswith("refuse"):
            self.refusing.update(pairs)
            self.ever_refused.update(target for _, target in pairs)
            return pairs
        if kind == "drop>":
            self.hanging.update(pairs)
        else:
            self.losing.update(pairs)
        return []

    def heal(self) -> None:
        """Repair all links."""
        self.is_any_broken = False
        for pairs in (self.losing, self.hanging, self.refusing):
            pairs.clear()
        held, self.held = self.held, []
        for deliver in held:
            deliver()

    def holds(self, connection: Pair, direction: Pair) -> bool:
        """Return True if nothing passes in that direction of a connection."""
        return connection in self.hanging or direction in self.losing

    def are_connected(self, urls: Iterable[str]) -> bool:
        """Return True if these nodes all answer each other."""
        broken = self.losing | self.hanging | self.refusing
        return not any((a, b) in broken or (b, a) in broken for a, b in combinations(urls, 2))
