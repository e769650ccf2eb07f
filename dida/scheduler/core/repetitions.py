"""Deduplicates requests that have an id: while the first reply is stored, a repeat gets it and changes nothing.

The reply to a change of the ledger is stored in the ledger, as a receipt. Plain runs can be cancelled and deleted
without a ledger, so those replies are cached in the scheduler's memory.
"""

from __future__ import annotations

from collections import OrderedDict

from msgspec.structs import replace

from dida.protocols.wire import grammar
from dida.protocols.wire.batches import CancelRuns, RetryRuns
from dida.protocols.wire.call_ids import REPLAYED, call_id_of, is_generated
from dida.protocols.wire.durable import (
    UNMET,
    ChangeQueue,
    ChangeSchedule,
    Redoable,
    Retry,
    Retryable,
    Revoke,
    RunPastTimes,
)
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.messages import DEFAULT_DEADLINE, Error, Ok, Request, expect_ok
from dida.protocols.wire.runs import Cancel
from dida.scheduler.core.election import Election
from dida.scheduler.ledger.ended.receipts import GENERATED_ID_SECONDS, receipt_id
from dida.scheduler.ledger.ended.retention import KEY_AGE

DEDUPLICATED_REQUESTS = (
    Cancel,
    CancelRuns,
    Retry,
    RetryRuns,
    Revoke,
    ChangeQueue,
    ChangeSchedule,
    DeleteRuns,
    RunPastTimes,
)
"""The request types that are deduplicated here. Runs, signals and deployments detect their own duplicates."""
MAX_CACHED_REPLIES = 10_000
"""The most replies that are cached in memory, outside the ledger. Beyond that, the oldest are evicted."""


def receipt_of(request: Request) -> str:
    """Return the id under which a request's first reply is stored, or "" if the request is not deduplicated.

    Different requests with the same idempotency key get different ids.
    """
    if (
        not isinstance(request, DEDUPLICATED_REQUESTS)
        or isinstance(request, Retryable | Redoable)
        or (isinstance(request, RunPastTimes) and request.dry_run)
        or not (id := call_id_of(request))
    ):
        return ""
    if isinstance(request, RunPastTimes):
        request = replace(request, after={})
    return receipt_id(is_generated(id), grammar.encode(replace(request, deadline=DEFAULT_DEADLINE)).decode())


class FirstReplies:
    """Stores the first reply to each request, in the ledger or in memory, so that its duplicates get the same one."""

    def __init__(self, election: Election) -> None:
        self._election = election
        self._in_memory: OrderedDict[str, tuple[float, str]] = OrderedDict()
        """The expiry time and the encoded text of each cached reply, by receipt id."""

    def find(self, request: Request) -> Ok | Error | None:
        """Return the first reply to a request, or None if it is a new call. That reply may not be committed yet."""
        if not (receipt := receipt_of(request)):
            return None
        ledger = self._election.state.ledger
        line = ledger.jobs.receipts.find(receipt) if ledger is not None else None
        if line is None:
            expiry, line = self._in_memory.get(receipt, (0.0, ""))
            if expiry <= self._election.environment.now():
                return None

        reply = grammar.decode_reply(line.encode())[1]
        return reply if isinstance(reply, Error) else Ok(reply.words, {**expect_ok(reply).object, REPLAYED: True})

    def keep(self, request: Request, reply: Ok | Error) -> bool:
        """Store the first reply to a request. Return False if such a request or reply is never stored.

        The reply goes into the ledger's next commit, or into memory if this scheduler has no ledger. While the storage
        is full, the ledger silently discards it.

        A refusal is stored only if the request's id was generated automatically. Users who choose their own id expect
        to repeat the request until it is accepted.
        """
        is_own_id = is_generated(call_id_of(request))
        is_refusal = isinstance(reply, Error) or reply.words == (UNMET,)
        if not (receipt := receipt_of(request)) or (is_refusal and not is_own_id):
            return False

        if (ledger := self._election.state.ledger) is not None:
            ledger.jobs.receipts.add(receipt, grammar.encode_reply(reply).decode())
        else:
            self.keep_in_memory(request, reply)
        return True

    def keep_in_memory(self, request: Request, reply: Ok | Error) -> None:
        """Cache the reply to a request in memory, for a change that the ledger does not record."""
        if not (receipt := receipt_of(request)):
            return
        seconds = GENERATED_ID_SECONDS if is_generated(call_id_of(request)) else KEY_AGE
        self._in_memory[receipt] = (self._election.environment.now() + seconds, grammar.encode_reply(reply).decode())
        if len(self._in_memory) > MAX_CACHED_REPLIES:
            self._in_memory.popitem(last=False)
