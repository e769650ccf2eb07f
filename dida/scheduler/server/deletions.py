"""Executes `delete-runs` requests, and deduplicates those that have an idempotency key.

A retry that arrives while the original request is still in progress waits for it.
"""

from __future__ import annotations

from collections import defaultdict

from twisted.internet.defer import DeferredLock

from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.messages import Ok, expect_ok
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.core.repetitions import receipt_of
from dida.scheduler.server.driver import Driver
from dida.scheduler.server.history import History


class Deletions:
    """Handles one scheduler's `delete-runs` requests, and serializes the retries of each."""

    def __init__(self, machine: SchedulerMachine, driver: Driver, history: History) -> None:
        self._machine = machine
        self._driver = driver
        self._history = history
        self._locks: defaultdict[str, DeferredLock] = defaultdict(DeferredLock)
        """A lock for each request in progress, keyed by the id that its retries share.

        Without the lock, a retry could overtake the original request and reply too early.
        """

    async def delete(self, request: DeleteRuns) -> Ok:
        """Delete a page of runs. Raises DidaError and NotLeading.

        A retry with an idempotency key gets the first reply instead, as long as that reply is stored.
        """
        if not (receipt := receipt_of(request)):
            return await self._delete(request)

        lock = self._locks[receipt]
        await lock.acquire()
        try:
            return await self._delete(request)
        finally:
            if not lock.waiting:
                del self._locks[receipt]
            lock.release()

    async def _delete(self, request: DeleteRuns) -> Ok:
        election, requests = self._machine.election, self._machine.requests
        if await self._driver.run(election.has_ledger()):
            election.ledger()
            election.check_no_earlier_lease()

        if (first := requests.first_replies.find(request)) is not None:
            return expect_ok(first)
        reply = await self._history.delete(request.at(election.environment.wall()))
        self._machine.executions.changed.note_deletion()
        return await self._driver.run(requests.keep_deletion(request, reply))
