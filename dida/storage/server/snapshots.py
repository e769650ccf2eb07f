"""The snapshots that backups are reading from a storage node. They share their records with the node's own state."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dida.errors import Unavailable
from dida.protocols.wire.backups import BackupRecords
from dida.protocols.wire.messages import Ok
from dida.storage.replication.replica import Replica
from dida.storage.replication.state.snapshot import parts_of

MAX_OPEN_SNAPSHOTS = 8
IDLE_TIMEOUT = 120.0
"""Seconds after which a snapshot that nobody reads is dropped."""


class Snapshots:
    """Answers `backup-records`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._open: dict[str, tuple[Iterator[dict[str, Any]], float]] = {}

    def answer(self, request: BackupRecords, shard: str, now: float) -> Ok:
        """Answer a backup's request to begin, continue or end a snapshot, or to report the node's position.

        `shard` is the label of this node's group. Raises Unavailable.
        """
        opened = self._open.pop(request.id, None)
        if request.action == "end":
            return Ok()
        if request.action == "next":
            if opened is None:
                raise Unavailable("the storage node has dropped the snapshot: try again")
            self._open[request.id] = opened[0], now
            return Ok((), next(opened[0], {}))
        position = self._position(shard, now)
        if request.action == "begin":
            if len(self._open) >= MAX_OPEN_SNAPSHOTS:
                raise Unavailable(f"{MAX_OPEN_SNAPSHOTS} backups are running already: try again later")
            self._open[request.id] = parts_of(self._replica.state, now), now
        return Ok((), position)

    def _position(self, shard: str, now: float) -> dict[str, Any]:
        replica = self._replica
        view = replica.context.view
        if view is None or not replica.status(now)["ready"]:
            raise Unavailable(f"{replica.context.me.id} is not serving")
        first = min(view.members, key=lambda member: member.replica)
        return {
            "view": view.name,
            "after": replica.state.value_ts,
            "members": [member.url for member in view.members],
            "lineage": view.lineage,
            "shard": shard,
            "replica": first.replica,
            "records": len(replica.state.store),
            "versions": replica.state.store.max_versions,
        }

    def tick(self, now: float) -> None:
        """Drop the snapshots of backups that were interrupted."""
        if self._open:
            self._open = {id: each for id, each in self._open.items() if now < each[1] + IDLE_TIMEOUT}
