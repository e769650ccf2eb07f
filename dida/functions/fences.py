"""Keeps an SQL step from being reported as failed while its transaction has committed, or still could.

Before an attempt touches the database, it tells the ledger that the step is *in doubt*. The ledger does not let such a
step fail or be cancelled (`dida.scheduler.ledger.steps.settlement`). An attempt that finds the step in doubt already
first settles its predecessors: it either finds their receipt, or stores a *fence* under the receipt's key. A fence
holds the rank of the attempt that wrote it, and no attempt of a lower rank may commit. An attempt that ends without a
commit lifts the doubt.

This module does no I/O. `dida.sql` and the simulator supply the ledger's records and the database.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from dida.errors import DidaError, InvalidValue, NonRetryable
from dida.functions.link import StepLink
from dida.functions.retry import Unsettled
from dida.protocols.wire.live import COMMITTED, IN_DOUBT, ROLLED_BACK
from dida.protocols.wire.results import AttemptId

NO_RANK = "0/0/0/"
"""The placeholder rank of an attempt that has no id from the scheduler. Ranks put a step's attempts in order.

Such an attempt still stores its result in the database. But it never blocks earlier attempts from committing.
"""

Record = Callable[[str, str], Awaitable[str | None]]
"""A function that reports the state of a step's transaction to the scheduler's ledger, with a token.

For `IN_DOUBT`, it returns the token of the attempt that has put the step in doubt, which may be an earlier one. It
raises DidaError.
"""
Fence = Callable[[str], Awaitable[str | None]]
"""A function that returns the step's committed result from the database, or None if no attempt has committed.

Before it returns None, it makes sure that the database has a fence of at least the given rank. A fence is a row that
blocks commits by attempts of a lower rank, which are the earlier ones.
"""


class Interrupted(NonRetryable):
    """Aborts an attempt that must not commit. The run reports the cause of the interruption, not this error."""


def rank_of(attempt: AttemptId) -> str:
    """Return an attempt's rank: a text that says which of a step's attempts is the later one.

    `is_below` compares ranks by the attempt's generation, then by its epoch, and then by its number.
    """
    generation = attempt.execution.rpartition("~")[2].partition(".")[0]
    return f"{generation}/{attempt.epoch.number}/{attempt.number}/{attempt.epoch.by}"


def is_below(rank: str, other: str) -> bool:
    """Return True if `rank` belongs to an earlier attempt than `other`. The scheduler's ledger uses the same order."""
    return _sort_key(rank) < _sort_key(other)


def _sort_key(rank: str) -> tuple[int, int, str, int]:
    generation, epoch, attempt, by = rank.split("/", 3)
    return int(generation), int(epoch), by, int(attempt)


class SqlAttempt:
    """Guards the transaction of one attempt at an SQL step.

    It also finds out whether an earlier attempt has committed. `new_token` must return a different text at each call.
    """

    def __init__(self, link: StepLink, record: Record, new_token: Callable[[], str]) -> None:
        self._rank = NO_RANK if link.identity is None else rank_of(link.identity)
        self._link = link
        self._record = record
        self._new_token = new_token
        self._doubt: str | None = None
        """The token with which the scheduler has flagged the step as possibly committed.

        The token is None until the outcome of earlier attempts is known, and again after a rollback.
        """
        self._result: str | None = None
        self.may_have_committed = False
        """True once this attempt has sent a COMMIT, unless that is known to have failed."""

    async def settle(self, fence: Fence) -> bool:
        """Return True if an earlier attempt has committed. If none has, make sure that none ever will.

        An attempt with `NO_RANK` skips this check, and blocks no other attempt.

        A step may be launched only for this check, after a failure or cancellation. In that case, Interrupted is raised
        if nothing has committed. Raises Unsettled if the database cannot be checked, and DidaError if the scheduler's
        record fails.
        """
        if self._doubt is None and self._rank != NO_RANK:
            token = self._new_token()
            first = await self._record(IN_DOUBT, token) or token
            if first != token:
                self._result = await self._find_or_fence(fence)
            self._doubt = first
            if self._result is not None:
                await self._record(COMMITTED, first)
        if self._result is None and self._link.is_settling:
            await self._lift_doubt()
            raise Interrupted("the step was interrupted, and its SQL has not committed")
        return self._result is not None

    async def run(self, transact: Callable[[], Awaitable[str]], fence: Fence) -> str:
        """Run the step's transaction and return its result, after checking whether an earlier attempt has committed.

        `transact` commits the step's SQL together with a receipt, which is a row that holds the result. If a receipt
        already exists, `transact` returns the result in that receipt.
        """
        await self.settle(fence)
        try:
            self._result = await transact()
        except Exception as problem:
            if self._result is not None and isinstance(problem, InvalidValue | NonRetryable):
                raise  # the receipt is that of another operator or input
            if self._result is None and self.may_have_committed:
                self._result = await self._find_or_fence(fence)
            if self._result is None:
                await self._lift_doubt()
                raise
        return self._result

    def check_fence(self, rank: str) -> None:
        """Raise Unsettled if a later attempt has forbidden this attempt to commit.

        `rank` is read from a fence, the row with which an attempt blocks all earlier ones. The error is normally
        ignored, because the later attempt has taken over. But a scheduler that was restored from a backup may not know
        that attempt. The step is then retried, with a higher rank each time.
        """
        if self._rank != NO_RANK and is_below(self._rank, rank):
            raise Unsettled("a later attempt has left a fence")

    def before_commit(self) -> None:
        """Note that COMMIT is about to be sent. Raises Interrupted if the worker has given the attempt up."""
        if self._link.is_interrupted:
            raise Interrupted("the step was interrupted, so its SQL is rolled back")
        self.may_have_committed = True

    async def _find_or_fence(self, fence: Fence) -> str | None:
        try:
            return await fence(self._rank)
        except Exception as problem:
            first_line = str(problem).strip().partition("\n")[0]
            raise Unsettled(f"{type(problem).__name__}: {first_line}") from problem

    async def _lift_doubt(self) -> None:
        self.may_have_committed = False
        token = self._doubt
        if token is None:
            return
        self._doubt = None
        with suppress(DidaError):  # the step then stays in doubt, and the ledger has it settled
            await self._record(ROLLED_BACK, token)
