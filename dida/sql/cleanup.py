"""Deletes old rows of the outbox and old receipts, a batch at a time, so that sending goes on in between."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from dida.client.lowlevel import ask_leader
from dida.client.sync import Client
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.relay import Kept, KeptRuns
from dida.sql import backlog
from dida.sql.database import Database
from dida.sql.receipts import delete_old_receipts

SENT_ROW_AGE = 7 * 86_400.0
"""The seconds for which an outbox row is retained after it was sent."""
INTERVAL = 600.0
RETRY_INTERVAL = 10.0


class Cleanup:
    """Deletes expired rows from the outbox and the receipts table, in one pass every `INTERVAL` seconds."""

    def __init__(self, database: Database, client: Client) -> None:
        self._database = database
        self._client = client
        self._pass: Iterator[object] | None = None
        self._due = 0.0

    def is_due(self, now: float) -> bool:
        """Return True if `advance` should be called at the Unix time `now`."""
        return self._pass is not None or not 0 < self._due - now <= INTERVAL

    def advance(self, now: float) -> None:
        """Delete one batch of expired rows.

        Raises DidaError and the ORM's errors. After an error, the cleanup starts over in `RETRY_INTERVAL` seconds.
        """
        batches = self._pass or self._batches()
        self._pass = None
        self._due = now + RETRY_INTERVAL
        try:
            next(batches)
        except StopIteration:
            self._due = now + INTERVAL
        else:
            self._pass = batches

    def _batches(self) -> Iterator[object]:
        now = self._ask(()).time  # this machine's clock may be wrong
        limit = now - SENT_ROW_AGE
        while ids := self._database.run(partial(backlog.sent_before, time=limit)):
            self._database.run(partial(backlog.delete_sent, ids=ids, time=limit))
            yield None
        yield from delete_old_receipts(self._database, self._kept_runs, now)

    def _kept_runs(self, runs: Sequence[str]) -> set[str]:
        return set(self._ask(runs).runs)

    def _ask(self, runs: Sequence[str]) -> Kept:
        return structure(ask_leader(self._client, KeptRuns(tuple(runs))), Kept)
