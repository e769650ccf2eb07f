"""A checker for strict serializability: the dependency graph of a history must have no cycle.

Versions give the order of each key's writes. An operation precedes those that read or overwrite its writes, those that
overwrite what it read, and the transactions that begin after it returned. Operations of unknown outcome can be left
out: that removes edges, and never adds one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from attrs import frozen

from dida.base.versions import Version

UNWRITTEN = Version(0, 0)
"""The version of a key before its first write."""


@frozen(eq=False)
class Observation:
    """A finished operation: the versions that it found to be current, and those that it wrote."""

    name: str
    invoked: float
    returned: float
    reads: Mapping[str, Version]
    writes: Mapping[str, Version]
    plain: bool = False
    """True for a plain write, which may be ordered before operations that had already returned."""


def serializable(history: Sequence[Observation]) -> str | None:
    """Return None if the history is strictly serializable, or else a message that says why not."""
    writers: dict[str, dict[Version, Observation]] = defaultdict(dict)
    for each in history:
        for key, version in each.writes.items():
            if (other := writers[key].setdefault(version, each)) is not each:
                return f"{other.name} and {each.name} both wrote {key} {version}"
    graph: TopologicalSorter[object] = TopologicalSorter()
    for earlier, later in (*_conflicts(history, writers), *_real_time(history)):
        if earlier is not later:
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as cycle:
        return "not serializable: " + " before ".join(x.name for x in cycle.args[1] if isinstance(x, Observation))
    return None


def _conflicts(
    history: Sequence[Observation], writers: Mapping[str, Mapping[Version, Observation]]
) -> Iterator[tuple[object, object]]:
    order = {key: sorted(versions) for key, versions in writers.items()}
    for key, versions in order.items():
        yield from pairwise(writers[key][version] for version in versions)
    for each in history:
        for key, version in each.reads.items():
            versions = order.get(key, [])
            at = bisect_right(versions, version)
            if at:
                yield writers[key][versions[at - 1]], each
            if at < len(versions):
                yield each, writers[key][versions[at]]


def _real_time(history: Sequence[Observation]) -> Iterator[tuple[object, object]]:
    """Yield the graph edges that order the operations in real time.

    The return times serve as intermediate vertices, so the number of edges stays linear.
    """
    moments = sorted({each.returned for each in history})
    yield from pairwise(moments)
    for each in history:
        yield each, each.returned
        if not each.plain and (at := bisect_left(moments, each.invoked)):
            yield moments[at - 1], each
