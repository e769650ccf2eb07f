"""Keeps the journals of open runs from expiring, and releases each journal when its run ends.

A journal holds the results of a run's storage calls. The storage nodes store it, so that a later attempt can replay
them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dida.client.storage.storage_client import StorageClient
from dida.errors import DidaError
from dida.protocols.wire.chains import HOP_TIMEOUT
from dida.protocols.wire.messages import Forget, Reply, Retain
from dida.scheduler.executions.execution_record import ExecutionRecord

MAX_RUNS_PER_REQUEST = 500
"""The most runs in one request to a storage node."""
FIRST_INTERVAL = 0.25
"""The initial seconds between renewals of the journals.

It applies until a storage node has reported how long an idle journal lasts.
"""
MAX_INTERVAL = 10.0


class Journals:
    """Tells the storage nodes which runs' journals to retain, and which to forget.

    Lost requests need no handling. A lost `forget` request does no harm, and `retain` requests are repeated.
    """

    def __init__(self, storage_client: StorageClient) -> None:
        self._storage = storage_client
        self._ended: list[str] = []
        self._interval: float | None = None
        self._renewed = float("-inf")

    def release(self, run: str) -> None:
        """Mark the journal of an ended run for release at the next tick."""
        self._ended.append(run)

    def tick(self, open_runs: Iterable[ExecutionRecord], now: float) -> None:
        """Release the journals of ended runs, and renew the journals of open runs if a renewal is due."""
        ended, self._ended = self._ended, []
        self._send(Forget, ended)
        interval = self._interval or FIRST_INTERVAL
        if now >= self._renewed + interval:
            self._renewed = now
            self._send(Retain, [run.id for run in open_runs if run.unassigned or run.started + interval <= now])

    def _send(self, kind: type[Forget | Retain], runs: Sequence[str]) -> None:
        take = self._retained if kind is Retain else lambda reply: None
        for first in range(0, len(runs), MAX_RUNS_PER_REQUEST):
            for member in self._storage.replicas.living:
                self._storage.link(member).send(
                    kind(tuple(runs[first : first + MAX_RUNS_PER_REQUEST])), HOP_TIMEOUT, take
                )

    def _retained(self, reply: Reply | DidaError) -> None:
        if not isinstance(reply, DidaError):
            self._interval = min(self._interval or MAX_INTERVAL, reply.object.get("ttl", float("inf")) / 4)
