"""Notices that a storage group has come back without its records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dida.protocols.wire.status import StorageStatus, read_as


class DataLoss:
    """Detects and reports storage groups that have lost their records.

    A group gets a new id for its history, the lineage id, only when it starts empty. A changed id therefore shows a
    loss. This happens to a group without disks after all its nodes have died.
    """

    def __init__(self) -> None:
        self._lineages: dict[int, str] = {}
        self._reports: dict[int, str] = {}
        self.count = 0

    @property
    def reports(self) -> list[str]:
        """A sentence for each group that has lost its records."""
        return list(self._reports.values())

    def on_ready(self, reply: Mapping[str, Any]) -> str:
        """Check the status of a node that has become ready. Return a report if it shows a new data loss.

        Nodes that store their records on disk are not checked.
        """
        status = read_as(StorageStatus, reply)
        if not (status.lineage and status.group) or status.disk is not None:
            return ""
        before, self._lineages[status.group] = self._lineages.get(status.group), status.lineage
        if before in (None, status.lineage):
            return ""
        self.count += 1
        self._reports[status.group] = report = (
            f"data loss: all storage nodes of {status.id}'s group were down, and they keep records in memory only"
            " (run dida down, and then dida up without --memory)"
        )
        return report
