"""Remembers the generated ids of runs that were dropped while their senders may still lack the reply.

A sender that repeats its request then finds the run, instead of starting another. These ids have a budget of their own,
so they displace no user's key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dida.scheduler.ledger.ended.key_series import MAX_KEYS_PER_TICK, KeySeries
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.rows import Job, Key
from dida.scheduler.ledger.store.slices import for_each, in_order
from dida.scheduler.ledger.store.table import Table

PREFIX = "dida-call-7b2e41c8/g/"
"""A leader of release 0.12 takes such rows for the receipts of generated ids, and lets them expire."""
LIFETIME_SECONDS = 120.0
"""How long after a run's submission its generated id is remembered."""
MAX_BYTES = 2**24
"""The size limit for these ids. Beyond it, the oldest are dropped early."""


class RecentIds:
    """The generated ids of the runs that were dropped within `LIFETIME_SECONDS` of their submission."""

    def __init__(self, table: Table, environment: LedgerEnvironment) -> None:
        self._table = table
        self._environment = environment
        self._series = KeySeries(table, environment, "RecentId", LIFETIME_SECONDS)
        self.are_in_use = False
        """False while there are no such ids, as in most systems."""

    def load(self) -> Iterator[None]:
        """Index the stored ids."""
        rows = (row for row in self._table[Key].values() if row.id.startswith(PREFIX))
        yield from for_each((yield from in_order(rows, lambda row: row.until)), self._series.index)
        yield from self._series.packs.load()
        self.are_in_use = bool(self._series.bytes)

    def run_of(self, client_id: str) -> str | None:
        """Return the id of the dropped run that a client has submitted under a generated id, or None."""
        key = self._series.find(PREFIX + client_id)
        return key.run if key is not None and key.until > self._environment.clock.earliest() else None

    def add(self, job: Job, now: float) -> None:
        """Remember the id of a run whose row is being dropped, if it is generated and recent."""
        if key := _key_of(job, now):
            self._series.add(key)
            self.are_in_use = True

    def add_packed(self, jobs: Iterable[Job], now: float) -> None:
        """Remember the generated, recent ids among the runs of a pack that is being dropped."""
        self._series.packs.add(filter(None, (_key_of(job, now) for job in jobs)))
        self.are_in_use = bool(self._series.bytes)

    def expire(self, now: float) -> None:
        """Delete some of the ids that have expired, or that exceed the size limit."""
        if not self.are_in_use:
            return
        self._series.expire(now)
        dropped = 0
        while dropped < MAX_KEYS_PER_TICK and self._series.bytes > MAX_BYTES:
            dropped += self._series.drop_oldest()
        self.are_in_use = bool(self._series.bytes)


def _key_of(job: Job, now: float) -> Key | None:
    until = job.start + LIFETIME_SECONDS
    is_generated = job.client_id and not job.keyed
    return Key(PREFIX + job.client_id, job.id, until) if is_generated and now < until else None
