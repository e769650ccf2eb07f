"""The cases: all shapes of three and four nodes, drawn ones of more, and a second event after the links have broken."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations, permutations, product
from random import Random
from typing import NamedTuple

from tools.sweeps.simulator.links import ONE_WAY, TWO_WAY

Link = tuple[int, int]
DAEMONS = list(product(("available", "majority"), ("memory", "disk")))
SETUPS = [*DAEMONS, ("cluster", "disk")]


class Case(NamedTuple):
    """Its text is such as `3 available disk drop 1-3,2-3`."""

    nodes: int
    membership: str
    store: str
    kind: str
    links: tuple[Link, ...]
    then: str = ""
    """A later event and its node, such as `crash2`. `stop` is graceful, `restart` ends a crash after a second, and
    `away` after 45. `blip` is a crash after an early repair."""

    def __str__(self) -> str:
        links = ",".join(f"{a}-{b}" for a, b in self.links)
        return f"{self.nodes} {self.membership} {self.store} {self.kind} {links} {self.then}".strip()

    @classmethod
    def parse(cls, text: str) -> Case:
        nodes, membership, store, kind, links, *then = text.split()
        ends = (link.split("-") for link in links.split(","))
        return cls(int(nodes), membership, store, kind, tuple((int(a), int(b)) for a, b in ends), *then)

    @property
    def must_serve(self) -> bool:
        """True under `available`, and otherwise if more than half of the nodes all reach each other."""
        groups = map(set, combinations(range(1, self.nodes + 1), self.nodes // 2 + 1))
        return self.membership == "available" or any(not any(map(group.issuperset, self.links)) for group in groups)

    @property
    def is_partial(self) -> bool:
        """True if all nodes are still connected through others."""
        reached = {1}
        for _ in range(self.nodes):
            reached |= {b for a in reached for b in range(1, self.nodes + 1) if not self._separates(a, b)}
        return len(reached) == self.nodes

    def _separates(self, a: int, b: int) -> bool:
        broken = [link in self.links for link in ((a, b), (b, a))]
        return any(broken) if self.kind in (*TWO_WAY, "lose>") else all(broken)


def _links(nodes: int, kind: str) -> list[Link]:
    pairs = combinations if kind in TWO_WAY else permutations
    return list(pairs(range(1, nodes + 1), 2))


def _subsets(links: Sequence[Link]) -> list[tuple[Link, ...]]:
    return [each for size in range(1, len(links) + 1) for each in combinations(links, size)]


def _of_three() -> Iterator[Case]:
    arrows = _links(3, "drop>")
    of_one_host = [tuple(link for link in arrows if link[end] == node) for end in (0, 1) for node in (1, 2, 3)]
    shapes = [*product(TWO_WAY, _subsets(_links(3, "drop"))), *product(ONE_WAY, [*zip(arrows), *of_one_host])]
    return (Case(3, *setup, *shape) for shape in shapes for setup in SETUPS)


def _of_four() -> Iterator[Case]:
    shapes = [*product(TWO_WAY, _subsets(_links(4, "drop"))), *product(ONE_WAY, zip(_links(4, "drop>")))]
    return (Case(4, *setup, *shape) for shape in shapes for setup in DAEMONS)


def _drawn(seed: str, sizes: Sequence[int]) -> Iterator[Case]:
    rng = Random(seed)
    for nodes in sizes:
        kinds, least = (ONE_WAY + 2 * TWO_WAY, 1) if nodes > 4 else (ONE_WAY, 2)
        kind = rng.choice(kinds)
        links = rng.sample(_links(nodes, kind), rng.randint(least, 4))
        yield Case(nodes, *rng.choice(DAEMONS), kind, tuple(sorted(links)))


def partial_partitions() -> list[Case]:
    """Return the cases in which only links fail, and no node is cut off from all others."""
    drawn = [*_drawn("more", [5] * 40 + [3, 4] * 12), *_drawn("large", [7] * 12)]
    cases = [*_of_three(), *_of_four(), *drawn, Case(17, "majority", "memory", "drop", ((5, 9),))]
    return [case for case in dict.fromkeys(cases) if case.is_partial]


def second_failures() -> list[Case]:
    """Return the cases in which one of three nodes also ends."""
    events = [("drop", f"{verb}{node}") for verb in ("crash", "restart", "away", "stop") for node in (1, 2, 3)]
    cases = []
    for link in _links(3, "drop"):
        (middle,) = {1, 2, 3}.difference(link)
        for kind, then in [*events, ("refuse", f"blip{middle}")]:
            cases += [Case(3, *setup, kind, (link,), then) for setup in SETUPS]
    return cases
