"""The calls and compensations that a retry or a redo has removed from a history, and that the flow may make again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dida.protocols.wire.flows import ENTRY_BYTES
from dida.scheduler.ledger.store.rows import Marker


class KeptCalls:
    """Finds kept calls by name and input, oldest first.

    If the flow repeats a call, it gets the old result, or the old run is retried. If it repeats a compensation, that
    is still registered.
    """

    __slots__ = ("_markers", "amended", "bytes", "reused")

    def __init__(self) -> None:
        self.bytes = 0
        """The size of all markers that were added, including those that were taken since."""
        self.amended: dict[str, Marker] = {}
        """The markers whose place in the history a redo has given to another input, by id."""
        self.reused: set[str] = set()
        """The ids of the markers from a redo that the flow has taken over."""
        self._markers: dict[tuple[bool, str, str], list[Marker]] = {}

    def __bool__(self) -> bool:
        return bool(self._markers)

    def __iter__(self) -> Iterator[Marker]:
        return (marker for markers in self._markers.values() for marker in markers)

    def calls(self) -> Iterator[Marker]:
        """Yield the kept calls, without the compensations."""
        return (marker for marker in self if marker.kind != "owed")

    def add(self, marker: Marker) -> None:
        """Keep a call or a compensation."""
        self._markers.setdefault(_key_of(marker), []).append(marker)
        self.bytes += ENTRY_BYTES + len(marker.value)
        if marker.cause == "amended":
            self.amended[marker.id] = marker

    def find(self, kind: str, name: str, inputs: Iterable[str]) -> Marker | None:
        """Return the oldest marker for a command of the `kind` call or owe that has one of these inputs, or None."""
        for input in inputs:
            if markers := self._markers.get((kind == "owe", name, input)):
                return markers[0]
        return None

    def take(self, kind: str, name: str, input: str) -> None:
        """Remove the marker that `find` returns, if any, because the flow has repeated its command."""
        if marker := self.find(kind, name, [input]):
            self.discard(marker)
            if marker.cause:
                self.reused.add(marker.id)

    def discard(self, marker: Marker) -> None:
        """Remove the marker that has the same id, name and input, if there is one."""
        markers = self._markers.get(key := _key_of(marker), [])
        position = next((at for at, each in enumerate(markers) if each.id == marker.id), None)
        if position is None:
            return
        del markers[position]
        if not markers:
            del self._markers[key]
        self.amended.pop(marker.id, None)


def _key_of(marker: Marker) -> tuple[bool, str, str]:
    return marker.kind == "owed", marker.name, marker.input
