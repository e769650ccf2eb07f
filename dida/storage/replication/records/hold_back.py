"""The hold-back queue, which makes every replica apply updates in causal order.

A record's `prev` is the vector timestamp of the updates that it depends on. A record that arrives before those is
logged at once, so it is stored and confirmed like any other. But it is held back here, where no client sees it, until
the replica's `value_ts` covers its `prev`. Gossip brings the missing updates, or a fetch if a client is waiting.

If they have died with their replica, the next view applies the record without them. The exception is an update of a
run, which is dropped, because it must not outlive what that run did before (`ReplicaState.install_view`).

Source: Birman, Schiper and Stephenson, "Lightweight Causal and Atomic Group Multicast" (1991).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from heapq import heappop, heappush

from dida.base.timestamps import Timestamp
from dida.protocols.replication.records import Record
from dida.storage.replication.records.log import Place


class HoldBackQueue:
    """The records that are logged, but not applied yet because they depend on missing updates.

    The queue is empty after each membership change. A record waits for only one update stream at a time, even if it
    lacks updates of several. So releasing a chain of dependent updates takes linear time.
    """

    def __init__(self) -> None:
        self._records: dict[Place, Record] = {}
        self._waiting: dict[str, list[tuple[int, Place]]] = {}
        """For each update stream, a heap of the waiting records, ordered by the sequence number that they need."""
        self._ready: list[Place] = []
        """A heap of the records that can be applied. All replicas break ties alike, by stream and position."""
        self.records: Mapping[Place, Record] = self._records

    def add(self, records: Iterable[Record]) -> list[Place]:
        """Hold records back, and return their (stream, sequence number) pairs, to be passed to `review`."""
        added = {(record.stream, record.seq): record for record in records}
        self._records.update(added)
        return list(added)

    def review(self, places: Iterable[Place], applied: Timestamp) -> None:
        """Mark each given record as ready if the timestamp `applied` covers its dependencies.

        Any other record waits for its first missing dependency.
        """
        for place in places:
            record = self._records.get(place)
            if record is None:
                continue
            for stream, count in record.prev.items():
                if applied.get(stream, 0) < count:
                    heappush(self._waiting.setdefault(stream, []), (count, place))
                    break
            else:
                heappush(self._ready, place)

    def review_all(self, applied: Timestamp) -> None:
        """Recheck the dependencies of all held records.

        Call this if the timestamp `applied` has changed without a call to `on_applied`.
        """
        self._waiting.clear()
        self.review(list(self._records), applied)

    def pop_ready(self) -> Record | None:
        """Remove and return the next record that can be applied. The caller applies it, and then calls `on_applied`."""
        while self._ready:
            record = self._records.pop(heappop(self._ready), None)
            if record is not None:  # one that was reviewed twice is ready twice
                return record
        return None

    def on_applied(self, stream: str, applied: Timestamp) -> None:
        """Recheck the records that were waiting for the newly applied updates of `stream`."""
        waiting = self._waiting.get(stream)
        while waiting and waiting[0][0] <= applied.get(stream, 0):
            _, place = heappop(waiting)
            self.review((place,), applied)

    def take_all(self) -> list[Record]:
        """Remove and return all records, by stream and position."""
        records = [self._records[place] for place in sorted(self._records)]
        self._records.clear()
        self._waiting.clear()
        return records
