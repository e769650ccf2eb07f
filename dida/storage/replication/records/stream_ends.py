"""Records the final length and the last commits of each *stream*, one member's numbered sequence of updates.
After a network partition, the two sides compare these facts (`dida.storage.replication.views.sides`).

A new view removes the streams of dead incarnations from the replica's timestamps, so that those stay short. Their final
lengths are kept here. They also tell a client whether an update that it has seen was lost.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice

from attrs import Factory, define

from dida.base.timestamps import Timestamp, merged
from dida.protocols.replication.records import Record
from dida.protocols.replication.views import Counts
from dida.storage.replication.base.streams import incarnation_of

KEPT_FINAL_COUNTS = 4096
"""The most ended streams that are remembered."""


@define
class StreamEnds:
    """The final lengths of recently removed members' streams, and details of every stream's last commits.

    All of this survives membership changes, but checkpoints store only `final_counts`.
    """

    final_counts: dict[str, int] = Factory(dict)
    """Maps each stream of a removed member to the number of its updates that have survived, oldest stream first."""
    before_heartbeats: Timestamp = Factory(dict)
    """Each stream's length, not counting the heartbeat commits at its end.

    The scheduler makes a heartbeat commit even when it has no work. Streams that do not end in one are omitted.
    """
    certain: Timestamp = Factory(dict)
    """Each stream's length, not counting the unconfirmed commits at its end.

    A commit is unconfirmed if a membership change decided it, and its coordinator has not agreed yet. Streams without
    such commits are omitted.
    """
    last_ids: dict[str, str] = Factory(dict)
    """The update id of each stream's last commit, ignoring the scheduler's periodic heartbeat commits."""

    def counts(self, have: Timestamp) -> Counts:
        """Return a copy of this object's fields as a `Counts`. `have` supplies the lengths of the active streams."""
        total = merged(self.final_counts, have)
        return Counts(total, dict(self.before_heartbeats), dict(self.certain), dict(self.last_ids))

    def on_commit(self, record: Record, is_heartbeat: bool) -> None:
        """Note a commit that was applied."""
        if is_heartbeat:
            self.before_heartbeats.setdefault(record.stream, record.seq - 1)
            return
        self.last_ids[record.stream] = record.id or ""
        if record.stream in self.before_heartbeats:
            del self.before_heartbeats[record.stream]

    def on_found(self, stream: str, seq: int) -> None:
        """Note that a membership change has committed record `seq` of a stream.

        It did so because all members had prepared the record.
        """
        self.certain.setdefault(stream, seq - 1)

    def on_new_view(self, base: Timestamp, alive: Collection[str]) -> None:
        """Record the final lengths of the streams whose members are not in the new view."""
        for stream, count in base.items():
            if incarnation_of(stream) in alive:
                self.certain.pop(stream, None)  # its coordinator has agreed to what was found prepared
                continue
            self.final_counts.pop(stream, None)
            self.final_counts[stream] = count

        while len(self.final_counts) > KEPT_FINAL_COUNTS:
            forgotten, oldest = islice(self.final_counts, 2)
            for counts in (self.final_counts, self.before_heartbeats, self.certain, self.last_ids):
                counts.pop(forgotten, None)
            # The oldest stream stands for the forgotten ones, whose updates another side may lack.
            self.before_heartbeats.pop(oldest, None)
