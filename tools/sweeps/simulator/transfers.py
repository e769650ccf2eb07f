"""Checks every snapshot that one simulated node gives to another.

Invariant: after the last part, the receiver has the state that the giver had before the first, in every field except
for `SNAPSHOT_EXCUSES`, or `PARTIAL_SNAPSHOT_EXCUSES` if only the changed records were sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count
from typing import Any, NamedTuple

from dida.protocols.replication.views import Load
from dida.storage.replication.records.tombstones import Tombstones
from dida.storage.replication.replica import Replica
from dida.storage.replication.state.replica_state import ReplicaState
from dida.storage.replication.state.snapshot import parts_of
from tools.sweeps.simulator.excuses import PARTIAL_SNAPSHOT_EXCUSES, SNAPSHOT_EXCUSES
from tools.sweeps.simulator.state_fields import Excuses, copy_fields, differences


class _Given(NamedTuple):
    """A copy of the sender's state at the moment when it took a snapshot."""

    excuses: Excuses
    fields: Any
    tombstones: Tombstones


class Transfers:
    """Compares the state of each node that has loaded a snapshot with that of the snapshot's sender."""

    def __init__(self, wrong: list[str]) -> None:
        self.count = 0
        """The number of snapshots that were compared."""
        self._wrong = wrong
        self._given: dict[tuple[str, int], _Given] = {}
        """The snapshots that have not arrived yet, by their sender's incarnation and their number."""

    def observe(self, replica: Replica) -> None:
        """Copy a replica's state whenever it takes a snapshot. Call this before its first input."""
        numbers = count(1)

        def take_snapshot(state: ReplicaState, now: float, changed: Iterable[str] | None) -> Iterator[dict[str, Any]]:
            excuses = SNAPSHOT_EXCUSES if changed is None else PARTIAL_SNAPSHOT_EXCUSES
            given = _Given(excuses, copy_fields(state, excuses), state.tombstones.copy())
            self._given[replica.context.incarnation, next(numbers)] = given
            return parts_of(state, now, changed)

        replica.joining.joiners.take_snapshot = take_snapshot

    def on_part(self, replica: Replica, part: Load) -> None:
        """If this part has completed a snapshot, report each field in which the replica differs from the sender."""
        request, name = replica.joining.request(), (part.sender, part.copy)
        if (request.giver, request.copy) != name or name not in self._given:
            return

        given = self._given.pop(name)
        self.count += 1
        fields = differences(copy_fields(replica.state, given.excuses), given.fields)
        for number in ("highest_deleted", "highest_deleted_row"):
            if getattr(replica.state.tombstones, number) < getattr(given.tombstones, number):
                fields.append(f"Tombstones.{number}")

        for field in fields:
            self._wrong.append(f"{request.sender} has another {field} than {part.sender}, whose snapshot it has taken")
