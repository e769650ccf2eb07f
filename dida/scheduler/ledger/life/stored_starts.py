"""Stores the time of the last start under each slow rate limit, so that the next leader still honours the limit.

Each time is a small row of its own, which is committed with the start and expires like an idempotency key. So a start
costs the same however many keys a queue has, and is remembered even if its run is deleted.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from heapq import heappop, heappush
from itertools import count

from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.queueing.rates import CATCH_UP_SECONDS, Starts
from dida.scheduler.ledger.store.rows import Job, Key, RateStart
from dida.scheduler.ledger.store.slices import slices

MAX_STORED_STARTS = 100_000
"""The limit on the number of rows that store start times.

Beyond it, all keys of a queue share one row. A new leader then uses that row's time as the last start of every key.
"""
CLOCK_MARGIN = 2.0
"""The allowance for clock skew between leaders, in seconds.

A new leader's clock may be this far ahead of its predecessor's without any run starting too early.
"""
_OPERATORS = "operators"


class StoredStarts:
    """Writes the last start times of slow rate limits to the ledger, and loads those of earlier leaders."""

    def __init__(self, jobs: Jobs, term: int) -> None:
        self._jobs = jobs
        self._environment = jobs.environment
        self._ids = (f"rate/{term}.{number}" for number in count())
        self._rows: dict[tuple[str, str | None], Key] = {}
        """The newest row that this leader has written for each scope and name."""
        self._expiries: list[tuple[float, str]] = []
        """A heap of the expiry time and id of every stored start."""
        self._names: dict[str, tuple[str, str | None]] = {}
        """The scope and name of each row in `_rows`, by its id."""

    def load(self, since: float, late_since: float) -> Iterator[None]:
        """Load the start times that earlier leaders have stored, and yield between slices of the work.

        `since` is the wall-clock time at which leaders began to store them. Earlier start times are inferred from the
        runs' own rows. A run that was recorded from `late_since` on may have reached its worker only now.
        """
        jobs = self._jobs
        scopes = self._attach({_OPERATORS: jobs.labels.operator_starts})
        for backlog in jobs.backlogs.values():
            scopes |= self.attach(backlog)
        now, wall = self._environment.now(), self._environment.wall()
        for rows in slices(jobs.table[Key].values()):
            for row in rows:
                if start := row.start:
                    heappush(self._expiries, (row.until, row.id))
                    if start.scope in scopes:  # the clock may have been set back
                        is_late = start.time >= late_since - CATCH_UP_SECONDS
                        ahead = start.ahead if is_late else min(start.time + CLOCK_MARGIN - wall, start.ahead)
                        scopes[start.scope].inherit(start.name, now + ahead)
            yield
        for some in slices(jobs.all.values()):
            for job in some:
                if 0 < job.began < since:
                    self._inherit_from(job, now, wall)
            yield

    def is_read_from(self, job: Job, since: float) -> bool:
        """Return True if a run's row is the only record of a start that still counts against a rate limit.

        The next leader would then need that row. This concerns only runs that began before `since`, when start times
        were not yet stored separately. The limits of the queue and its keys are considered, but not those of operators.
        """
        if not 0 < job.began < since or (backlog := self._jobs.backlogs.get(job.queue)) is None:
            return False
        rates = [rate for rate in (backlog.settings.rate, backlog.settings.per_key_rate) if rate]
        return bool(rates) and self._environment.wall() < job.ended + CLOCK_MARGIN + 1 / min(rates)

    def attach(self, backlog: Backlog) -> dict[str, Starts]:
        """Begin storing the start times for the rate limits of a queue and of its keys.

        Return the two `Starts` objects, by the names under which they are stored.
        """
        name = backlog.settings.id
        return self._attach({f"queue {name}": backlog.starts, f"keys {name}": backlog.key_starts})

    def _attach(self, scopes: dict[str, Starts]) -> dict[str, Starts]:
        for scope, starts in scopes.items():
            starts.store = partial(self._store, scope)
        return scopes

    def _inherit_from(self, job: Job, now: float, wall: float) -> None:
        """Infer start times for rate limits from a run's row, if an older release did not store them separately.

        For a retried step, the time of its last failure is used, since the attempt began before that.
        """
        times = [(job.operators[0], job.began), *((step.operator, step.start) for step in job.steps)]
        if job.attempts[0]:
            wait = self._jobs.postponed.latest(job)
            times.append((job.operator, wait.since if wait else job.ended))
        backlog = self._jobs.backlogs.get(job.queue)
        for operator, time in times:
            start = now + min(time + CLOCK_MARGIN - wall, 0.0)
            self._jobs.labels.operator_starts.inherit(operator, start)
            if backlog and backlog.settings.rate:
                backlog.starts.inherit("", start)
            if backlog and backlog.settings.per_key_rate and job.queue_key:
                backlog.key_starts.inherit(job.queue_key, start)

    def _store(self, scope: str, name: str | None, time: float, interval: float) -> None:
        wall = self._environment.wall()
        self._forget_expired(wall)
        if name and interval and len(self._expiries) >= MAX_STORED_STARTS and scope != _OPERATORS:
            name = None
        ahead = time - self._environment.now()
        start = RateStart(scope, name, wall + ahead, max(0.0, ahead))
        row = self._rows.get((scope, name))
        if row is not None and row.start is not None and name is None and row.start.time > start.time:
            return
        if row is not None and start.time + interval <= row.until and row.id in self._jobs.table[Key]:
            row.start = start
            self._jobs.table.put(row)
        elif interval:
            # A row's expiry is fixed. The second interval leaves room for a start that is delayed.
            row = self._rows[scope, name] = Key(next(self._ids), "", start.time + 2 * interval, start=start)
            self._names[row.id] = scope, name
            heappush(self._expiries, (row.until, row.id))
            self._jobs.retention.add_key(row)

    def _forget_expired(self, wall: float) -> None:
        while self._expiries and self._expiries[0][0] <= wall:
            _, id = heappop(self._expiries)
            name = self._names.pop(id, None)
            if name in self._rows and self._rows[name].id == id:
                del self._rows[name]
