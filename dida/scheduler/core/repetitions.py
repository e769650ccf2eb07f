"""Gives a repeated call its first reply, so that it changes nothing a second time.

The reply to a change of the ledger is kept there, as a receipt. Plain runs can be cancelled and deleted without a
ledger, so those replies are kept in the scheduler's memory.
"""

from __future__ import annotations

from collections import OrderedDict

from msgspec.structs import replace

from dida.protocols.wire import grammar
from dida.protocols.wire.batches import CancelRuns, RetryRuns
from dida.protocols.wire.call_ids import REPLAYED, call_id_of, is_generated
from dida.protocols.wire.durable import UNMET, ChangeQueue, ChangeSchedule, Retry, Retryable, Revoke
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.messages import DEFAULT_DEADLINE, Error, Ok, Request, expect_ok
from dida.protocols.wire.runs import Cancel
from dida.scheduler.core.election import Election
from dida.scheduler.ledger.ended.receipts import GENERATED_ID_SECONDS, receipt_id
from dida.scheduler.ledger.ended.retention import KEY_AGE

CHANGES = (Cancel, CancelRuns, Retry, RetryRuns, Revoke, ChangeQueue, ChangeSchedule, DeleteRuns)
"""The requests whose first replies are kept. Runs, signals and deployments recognize their repetitions themselves."""
MAX_IN_MEMORY = 10_000
"""The most replies that are kept outside the ledger. Beyond that, the oldest go."""


def receipt_of(request: Request) -> str:
    """Return the id of a request's receipt, or an empty string. Another request under the same key is another call."""
    if not isinstance(request, CHANGES) or isinstance(request, Retryable) or not (id := call_id_of(request)):
        return ""
    return receipt_id(is_generated(id), grammar.encode(replace(request, deadline=DEFAULT_DEADLINE)).decode())


class FirstReplies:
    """The first replies that one scheduler knows."""

    def __init__(self, election: Election) -> None:
        self._election = election
        self._in_memory: OrderedDict[str, tuple[float, str]] = OrderedDict()
        """By the id of its receipt, when each reply expires, and its line."""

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
        """Keep a reply in the ledger's next batch, or in memory without a ledger. Return False if it is not kept.

        A refusal is kept only under a generated id, since users repeat a request with their key until it is accepted.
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
        """Keep the reply to a change that is not in the ledger."""
        if not (receipt := receipt_of(request)):
            return
        seconds = GENERATED_ID_SECONDS if is_generated(call_id_of(request)) else KEY_AGE
        self._in_memory[receipt] = (self._election.environment.now() + seconds, grammar.encode_reply(reply).decode())
        if len(self._in_memory) > MAX_IN_MEMORY:
            self._in_memory.popitem(last=False)
