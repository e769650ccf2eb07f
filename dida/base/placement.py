"""The storage nodes that hold a key: consistent hashing, and groups of nodes for partial replication.

A ring: each name owns many points of a circle of 2^64 positions (virtual nodes, so that load spreads). A key belongs to
the first point at or after its own position. When a name goes, only its keys move. Source: Karger et al., "Consistent
Hashing and Random Trees" (1997); hash: MurmurHash3 x64, 128 bit.

Groups: the named nodes, in the order of their replica numbers, are split into groups of R; the rest joins the last
group, so that no record has fewer than R copies. A node that was not named belongs to the group that its number falls
into. A ring over the groups decides which group holds a key, and the ring over its members decides the order within the
group. Every node that knows the named nodes and R computes the same groups.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain

import mmh3

POINTS_PER_NAME = 1024
"""The number of virtual nodes for each name on a ring. With it, the shares of 4 names differ by a few per cent."""


def _position(text: str) -> int:
    return mmh3.hash64(text.encode("utf-8", "surrogatepass"), signed=False)[0]


@lru_cache(maxsize=128)
def _ring_points(names: tuple[str, ...], points: int) -> tuple[list[int], list[str]]:
    """Return the sorted positions on a ring, and the name that owns each.

    The result is cached, since the same sets of names recur and hashing takes milliseconds.
    """
    placed = sorted((_position(f"{name}/{point}"), name) for name in names for point in range(points))
    return [position for position, _ in placed], [name for _, name in placed]


class Ring:
    """An immutable consistent-hash ring over the names of nodes, or of groups of nodes."""

    def __init__(self, names: Iterable[str], points: int = POINTS_PER_NAME) -> None:
        self.names = tuple(sorted(set(names)))
        self._positions, self._owners = _ring_points(self.names, points)
        self._orders: dict[int, tuple[str, ...]] = {}
        """A cache of the results of `order`, by the index of the key's first point on the ring."""

    def owner(self, key: str) -> str:
        """Return the name to which `key` belongs; LookupError on an empty ring."""
        if not self._owners:
            raise LookupError("the ring is empty")
        return self._owners[bisect_left(self._positions, _position(key)) % len(self._owners)]

    def order(self, key: str) -> tuple[str, ...]:
        """Return all names in a key's order of preference: its owner first, then the next ones around the ring."""
        start = bisect_left(self._positions, _position(key)) % len(self._owners) if self._owners else 0
        order = self._orders.get(start)
        if order is None:
            order = self._orders[start] = tuple(self._from(start))
        return order

    def _from(self, start: int) -> Iterator[str]:
        seen: set[str] = set()
        for owner in chain(self._owners[start:], self._owners):
            if owner not in seen:
                seen.add(owner)
                yield owner
                if len(seen) == len(self.names):
                    return


class Groups:
    """Divides the storage replicas into groups, and assigns each key to a group.

    `factor` is the replication factor: the number of replicas in a group. The last group also takes those that are left
    over. If `factor` is None, all replicas form one group.
    """

    def __init__(self, named: Iterable[int], factor: int | None) -> None:
        self._named = sorted(set(named))
        self.factor = factor
        self._count = max(1, len(self._named) // factor) if factor else 1
        self._ring = Ring(map(str, range(self._count)))

    @classmethod
    def told(cls, groups: Sequence[Sequence[int]]) -> Groups:
        """Build a `Groups` from the layout that a storage node reports: one list of replica numbers per group."""
        named = [replica for group in groups for replica in group]
        return cls(named, len(groups[0]) if len(groups) > 1 else None)

    def __len__(self) -> int:
        return self._count

    def of_replica(self, replica: int) -> int:
        """Return the zero-based index of a replica's group."""
        if not self.factor:
            return 0
        return min(bisect_left(self._named, replica) // self.factor, self._count - 1)

    def label(self, replica: int) -> str:
        """Return the label of a replica's group, such as "1 of 3", which data folders and backups store."""
        return f"{self.of_replica(replica) + 1} of {self._count}"

    def of_key(self, key: str) -> int:
        """Return the group that holds a key."""
        return int(self._ring.owner(key)) if self._count > 1 else 0

    def replicas(self, group: int) -> list[int]:
        """Return the numbers of a group's replicas, among those that were passed to the constructor."""
        return [replica for replica in self._named if self.of_replica(replica) == group]
