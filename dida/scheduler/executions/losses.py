"""Remembers which lost storage updates each client was told about, so that a loss fails only one of its runs.

A client that never asks for results, or has many runs in flight, goes on sending a timestamp with the lost updates.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from dida.base.timestamps import Timestamp
from dida.scheduler.executions.execution_record import ExecutionRecord

MAX_REMEMBERED = 10_000
"""The most losses that are remembered. Each is a pair of a client and a storage update stream."""


class ReportedLosses:
    """For each client, the lost storage updates that have already made one of its runs fail."""

    def __init__(self) -> None:
        self._reported: dict[tuple[str, str], None] = {}

    def among(self, client: str, after: Mapping[str, int]) -> Timestamp:
        """Return the entries of the vector timestamp `after` that the client already knows to be lost.

        These are the entries that have made one of its runs fail.
        """
        return {stream: count for stream, count in after.items() if (client, stream) in self._reported}

    def excuse(self, run: ExecutionRecord, lost: Mapping[str, int]) -> bool:
        """Return True if a run may continue although storage updates that it depends on were lost.

        The run must have inherited the dependency from its client's vector timestamp. The same loss must also have
        failed another run of that client. The lost updates are then removed from the run's timestamps.

        Otherwise any loss in the client's timestamp is remembered for later runs. A run without a client session may
        never continue.
        """
        if not run.client:
            return False
        inherited = all(run.since.get(stream, -1) >= count for stream, count in lost.items())
        if inherited and self.among(run.client, lost) == lost:
            run.since = without(run.since, lost)
            run.chain = [replace(step, after=without(step.after, lost)) for step in run.chain]
            return True
        self._reported.update(dict.fromkeys((run.client, stream) for stream in lost if stream in run.since))
        while len(self._reported) > MAX_REMEMBERED:
            del self._reported[next(iter(self._reported))]
        return False


def without(after: Mapping[str, int], lost: Mapping[str, int]) -> Timestamp:
    """Return the vector timestamp `after` without its entries for the update streams in `lost`."""
    return {stream: count for stream, count in after.items() if stream not in lost}
