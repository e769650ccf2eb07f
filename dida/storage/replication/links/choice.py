"""Chooses the fewest nodes to remove so that no broken link remains among the rest: a minimum vertex cover."""

from __future__ import annotations

from functools import lru_cache
from itertools import chain

Link = frozenset[int]
"""A broken link, as the replica numbers of the two nodes at its ends."""

MAX_SEARCHED_NODES = 16
"""The maximum number of nodes with broken links in one search, which takes exponential time.

The remaining links are handled after the next membership change.
"""


def left_out(links: frozenset[Link], hub: int | None = None) -> frozenset[int]:
    """Return the fewest nodes whose removal leaves no broken link.

    The node `hub` is never removed. Among equally small choices, lower-numbered nodes stay. Some broken links may
    remain if more than `MAX_SEARCHED_NODES` nodes have any.
    """
    out = frozenset[int]() if hub is None else _partners(hub, links)
    return out | alternatives(_without(out, links))[0]


def alternatives(links: frozenset[Link]) -> list[frozenset[int]]:
    """Return sets of nodes whose removal leaves no broken link, smallest first. All minimal sets are included.

    Only the links among at most `MAX_SEARCHED_NODES` nodes are considered.
    """
    return sorted(_covers(_considered(links)), key=len)


def _considered(links: frozenset[Link]) -> frozenset[Link]:
    ends: set[int] = set()
    for link in sorted(links, key=sorted):
        if len(ends | link) <= MAX_SEARCHED_NODES:
            ends |= link
    return frozenset(filter(ends.issuperset, links))


@lru_cache(maxsize=128)
def _covers(links: frozenset[Link]) -> tuple[frozenset[int], ...]:
    """Return vertex covers of `links`, including all minimal ones.

    The search branches on the lowest-numbered node: it removes either that node or all its neighbours.
    """
    if not links:
        return (frozenset(),)
    lowest = min(chain(*links))
    choices = (_partners(lowest, links), frozenset({lowest}))
    return tuple(out | rest for out in choices for rest in _covers(_without(out, links)))


def _partners(node: int, links: frozenset[Link]) -> frozenset[int]:
    return frozenset(end for link in links if node in link for end in link) - {node}


def _without(nodes: frozenset[int], links: frozenset[Link]) -> frozenset[Link]:
    return frozenset(filter(nodes.isdisjoint, links))
