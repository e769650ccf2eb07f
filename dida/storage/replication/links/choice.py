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
    links = _without(out, links)
    ends: set[int] = set()
    for link in sorted(links, key=sorted):
        if len(ends | link) <= MAX_ENDS:
            ends |= link
    return out | _smallest_cover(frozenset(filter(ends.issuperset, links)))


@lru_cache(maxsize=1024)
def _smallest_cover(links: frozenset[Link]) -> frozenset[int]:
    """Either the lowest node stays, and all its partners go, or it goes itself."""
    if not links:
        return frozenset()
    lowest = min(chain(*links))
    choices = (_partners(lowest, links), frozenset({lowest}))
    return min((out | _smallest_cover(_without(out, links)) for out in choices), key=len)


def _partners(node: int, links: frozenset[Link]) -> frozenset[int]:
    return frozenset(end for link in links if node in link for end in link) - {node}


def _without(nodes: frozenset[int], links: frozenset[Link]) -> frozenset[Link]:
    return frozenset(filter(nodes.isdisjoint, links))
