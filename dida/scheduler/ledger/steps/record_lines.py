"""Queues the atomic steps that have conflicted on a record, and runs them one at a time, oldest first.

Each record has its own queue, called a line here. A step's *claim* is its chance to run with the records to itself.
Users know it as the step's turn.

A step in line is `waiting`, without an execution or a slot, so neither its timeout nor a default deadline runs. The
storage still checks every commit: a claim only avoids wasted work, and may be passed on at any time. That is why claims
are not stored. A new leader rebuilds the lines from `Job.awaited` (`dida.base.conflicts`).

Steps with the same keys, queue, operator and code form a group, of which one at a time is woken. If that one cannot
start, neither could the rest of its group, so the claim passes to another group.

A claim expires, so that a stalled step does not block the line. A step that was merely slow keeps its place, and its
next claim is at least twice as long as its longest try.

In a queue with `concurrency = 1`, a step keeps its slot so that the queue keeps its order. It is a group of its own,
because another step of its queue could not start before it.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, count
from math import inf

from attrs import Factory, define
from sortedcontainers import SortedKeyList

from dida.base.conflicts import fitting_keys
from dida.base.key_queues import KeyQueues, Ticket
from dida.scheduler.ledger.lifecycle import Lifecycle
from dida.scheduler.ledger.steps.waiters import begin_wait, end_wait, wake
from dida.scheduler.ledger.store.rows import Job

MAX_LOST_CLAIMS_IN_A_ROW = 3
"""How many claims in a row may end in a conflict before a step goes to the back of the line.

Otherwise a step that can never commit would block the others.
"""
CLAIM_MARGIN_SECONDS = 2.0
"""Extra seconds for which a step has a contended record to itself, as a safety margin.

The total time is this margin plus twice the duration of the step's longest try.
"""

_GroupId = tuple[frozenset[str], str, str, str | None]


@define(eq=False)
class _Group:
    id: _GroupId
    places: SortedKeyList = Factory(lambda: SortedKeyList(key=lambda place: place.order))
    woken: _Place | None = None
    ticket: Ticket | None = None
    """The entry that represents this group of steps in the queues for its record keys.

    It is None while the group lets others go first, because its own woken step cannot start.
    """


@define(eq=False)
class _Place:
    job: Job
    group: _Group
    order: float
    longest_try: float
    expires_at: float = inf
    has_expired: bool = False


class RecordLines:
    """The queues of the atomic steps that wait for a claim on contended records."""

    def __init__(self, jobs: Lifecycle) -> None:
        self.woken: dict[Job, None] = {}
        """The steps that have been given a claim and have not ended."""
        self.lost_claims: dict[Job, int] = {}
        """How often each step has conflicted even though it was given a claim.

        Writers outside the line can cause that, and so can a claim that has expired.
        """
        self._jobs = jobs
        self._queues = KeyQueues()
        self._groups: dict[_GroupId, _Group] = {}
        self._owners: dict[Ticket, _Group] = {}
        self._places: dict[Job, _Place] = {}
        self._unlaunched: dict[Job, None] = {}
        self._numbers = count()
        self._last_order = 0.0

    def add(self, job: Job, seconds: float = 0.0) -> None:
        """Let a step wait for a claim on the records in `job.awaited`, after a try that took `seconds`."""
        backlog = self._jobs.backlogs[job.queue]
        keeps_slot = backlog.settings.concurrency == 1 and job in backlog.running
        before = self._places.get(job)
        order = job.number if before is None else self._after_lost_claim(before)
        self._last_order = max(self._last_order, order)
        id = frozenset(job.awaited), job.queue, job.id if keeps_slot else job.operator, job.code
        if id not in self._groups:
            self._groups[id] = _Group(id)
        place = self._places[job] = _Place(
            job, self._groups[id], order, max(seconds, before.longest_try if before else 0.0)
        )
        place.group.places.add(place)
        backlog.in_line.add(job)
        begin_wait(self._jobs, job)
        if keeps_slot:
            backlog.regain(job)

        if before is not None and before.has_expired:
            before = None  # its group has gone on without it
        if before is not None:
            self._end_claim(before)
        self._advance(place.group)
        if before is not None:  # only now, so that no younger step gets its keys in between
            self._advance(before.group)

    def _after_lost_claim(self, place: _Place) -> float:
        lost = self.lost_claims[place.job] = self.lost_claims.get(place.job, 0) + 1
        return place.order if lost % MAX_LOST_CLAIMS_IN_A_ROW else self._last_order + 0.001

    def remove(self, job: Job) -> None:
        """Remove a job's step from the record queues, because it has ended or now waits for something else.

        This does nothing if the step was never queued.
        """
        place = self._places.pop(job, None)
        if place is None:
            return
        self.lost_claims.pop(job, None)
        if place.has_expired:
            return
        if place.group.woken is place:
            self._end_claim(place)
        else:
            place.group.places.remove(place)
            self._jobs.backlogs[job.queue].in_line.discard(job)
            end_wait(self._jobs, job)
        self._advance(place.group)

    def on_launch(self, job: Job) -> None:
        """Start the timer that limits how long a launched step has its records to itself.

        If the step had let others go first (`pass_claim`), it rejoins the queues for its records. It still runs without
        waiting.
        """
        if job in self.woken:
            self._unlaunched.pop(job, None)
            place = self._places[job]
            place.expires_at = min(place.expires_at, self._jobs.environment.now() + self.claim_seconds(job))
            if place.group.ticket is None:
                self._request(place.group, place)

    def pass_claim(self, job: Job) -> None:
        """Give away the claim of a step that was woken but cannot start yet, so that other steps can go first."""
        self._places[job].expires_at = inf
        self._request(self._places[job].group, None)

    def claim_seconds(self, job: Job) -> float:
        """Return the length of a woken step's claim."""
        return CLAIM_MARGIN_SECONDS + 2 * self._places[job].longest_try

    def expire_claims(self, now: float) -> None:
        """End the claims that have timed out, so that the next steps waiting for those records can run."""
        for place in [self._places[job] for job in self.woken]:
            if now >= place.expires_at:
                place.has_expired = True
                self._end_claim(place)
                self._advance(place.group)

    def holder_before(self, job: Job) -> str:
        """Return the id of a run that is blocking `job` because it has the claim on a record, or an empty string.

        The blocking may be indirect: a step ahead of `job` may itself be waiting for another record.
        """
        place = self._places.get(job)
        seen = set()
        groups = [place.group] if place else []
        while groups:  # the group ahead may itself be waiting for another key
            group = groups.pop()
            if group.woken is not None:
                return group.woken.job.id
            seen.add(group)
            tickets = filter(None, map(self._queues.ahead, sorted(group.id[0])))
            groups += [self._owners[ticket] for ticket in tickets if self._owners[ticket] not in seen]
        return ""

    def pass_unused_claims(self) -> bool:
        """Let other steps go ahead of every step that was woken but has not been launched by its task queue.

        Return True if this wakes other steps, which then need another tick to start.
        """
        held_back, self._unlaunched = self._unlaunched, {}
        for job in held_back:
            self.pass_claim(job)
        return bool(self._unlaunched)

    def held_keys(self, job: Job) -> tuple[str, ...]:
        """Return the record keys on which a step has the claim, or none if it has not been woken."""
        return tuple(sorted(self._places[job].group.id[0])) if job in self.woken else ()

    def reserved_keys(self) -> tuple[str, ...]:
        """Return the record keys for which steps are queued, up to a size limit.

        An atomic step must wait for a claim to write these keys, unless its commit checks no record. A key is listed
        first if a step has conflicted on it even during that step's own claim.
        """
        if not self._owners:
            return ()
        lost = (key for job in self.lost_claims for key in self.contended(self.held_keys(job)))
        return fitting_keys(chain(lost, self._queues))

    def contended(self, keys: Iterable[str]) -> list[str]:
        """Return the keys among `keys` for which steps are in line."""
        return self._queues.contended(keys)

    def _end_claim(self, place: _Place) -> None:
        place.group.woken = None
        del self.woken[place.job]
        self._unlaunched.pop(place.job, None)

    def _advance(self, group: _Group) -> None:
        if group.woken is not None:
            return
        self._request(group, group.places[0] if group.places else None)
        if not group.places and group.woken is None:
            del self._groups[group.id]

    def _request(self, group: _Group, place: _Place | None) -> None:
        """Put the waiting step `place` into the queues for its record keys, on behalf of its `group`.

        This replaces the group's previous entry. If `place` is None, the group only leaves the queues. Any steps whose
        claim now begins are woken.
        """
        old = group.ticket
        if old is not None:
            del self._owners[old]
        group.ticket = None
        if place is not None:
            group.ticket = Ticket(place.order, next(self._numbers), group.id[0])
            self._owners[group.ticket] = group
        for ticket in self._queues.exchange(old, group.ticket):
            granted = self._owners[ticket]
            if granted.woken is None and granted.places:
                first = granted.woken = granted.places.pop(0)
                self.woken[first.job] = self._unlaunched[first.job] = None
                self._jobs.backlogs[first.job.queue].in_line.discard(first.job)
                wake(self._jobs, first.job)
