"""The largest set of nodes without a broken link among them. Its complement is a minimum vertex cover of the links."""

from __future__ import annotations

from functools import lru_cache
from itertools import chain

Link = frozenset[int]
"""The replica numbers of its two ends."""

MAX_ENDS = 16
"""The most ends of links that one choice considers, since the search is exponential. The next view has the rest."""


def left_out(links: frozenset[Link], hub: int | None = None) -> frozenset[int]:
    """Return the fewest nodes without which no link remains. Lower numbers stay in a tie, and a hub always does."""
    out = frozenset[int]() if hub is None else _partners(hub, links)
    return out | alternatives(_without(out, links))[0]


def alternatives(links: frozenset[Link]) -> list[frozenset[int]]:
    """Return sets of nodes without which no link remains, the best first. All minimal ones are among them."""
    return sorted(_covers(_considered(links)), key=len)


def _considered(links: frozenset[Link]) -> frozenset[Link]:
    ends: set[int] = set()
    for link in sorted(links, key=sorted):
        if len(ends | link) <= MAX_ENDS:
            ends |= link
    return frozenset(filter(ends.issuperset, links))


@lru_cache(maxsize=128)
def _covers(links: frozenset[Link]) -> tuple[frozenset[int], ...]:
    """Either the lowest node stays, and all its partners go, or it goes itself."""
    if not links:
        return (frozenset(),)
    lowest = min(chain(*links))
    choices = (_partners(lowest, links), frozenset({lowest}))
    return tuple(out | rest for out in choices for rest in _covers(_without(out, links)))


def _partners(node: int, links: frozenset[Link]) -> frozenset[int]:
    return frozenset(end for link in links if node in link for end in link) - {node}


def _without(nodes: frozenset[int], links: frozenset[Link]) -> frozenset[Link]:
    return frozenset(filter(nodes.isdisjoint, links))
