"""Accepts a batch of runs from an SQL outbox's relay, in one reactor iteration so that they share one commit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import DeferredList, maybeDeferred

from dida.errors import DidaError, Unavailable, plain
from dida.protocols.wire.durable import MISSING_QUEUE
from dida.protocols.wire.grammar import unstructure
from dida.protocols.wire.history import DELETED
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.relay import Relayed, RelayRuns
from dida.protocols.wire.run_ids import outbox_run_id
from dida.protocols.wire.runs import Run
from dida.scheduler.core.election import NotLeading
from dida.scheduler.server.archiving import Archiver

MAX_ERROR_LENGTH = 500
"""The maximum length of one run's error."""


async def accept_batch(request: RelayRuns, admit: Callable[[Run], Any], archiver: Archiver | None, time: float) -> Ok:
    """Submit a batch of runs, and reply once each is stored, refused or postponed.

    Raises NotLeading if this scheduler is not the leader. The batch can then be sent again.
    """
    reply = Relayed(time=time)
    archived: dict[str, int] = {}
    if request.recheck and archiver is not None:
        try:
            archived = await _archived_endings(archiver, request.recheck)
        except Unavailable as problem:
            why = f"the history cannot tell whether it has run before: {plain(problem)}"
            reply.refused.update(dict.fromkeys(request.recheck, why[:MAX_ERROR_LENGTH]))
    reply.deleted.extend(key for key, ending in archived.items() if ending == DELETED)

    runs = [run for run in request.runs if run.id not in archived and run.id not in reply.refused]
    admissions = [maybeDeferred(admit, replace(run, deadline=request.deadline)) for run in runs]
    outcomes: list[tuple[bool, Any]] = await DeferredList(admissions, consumeErrors=True)
    for run, (is_stored, outcome) in zip(runs, outcomes, strict=True):
        if is_stored:
            continue
        if outcome.check(NotLeading) or not outcome.check(DidaError):
            outcome.raiseException()
        errors = reply.postponed if outcome.check(Unavailable) else reply.refused
        errors[run.id or ""] = plain(outcome.value)[:MAX_ERROR_LENGTH]
        if MISSING_QUEUE in outcome.value.object:
            reply.missing_queue.append(run.id or "")
    return Ok((), unstructure(reply))


async def _archived_endings(archiver: Archiver, keys: Sequence[str]) -> dict[str, int]:
    """Look up runs in the archive by the idempotency keys of their outbox rows. Raises Unavailable.

    Return how each run that was found has ended, by key.
    """
    await archiver.flush()
    if archiver.problem or archiver.is_copying:
        raise Unavailable(archiver.problem or archiver.incomplete)
    entries = await archiver.read(lambda: {key: archiver.archive.get(outbox_run_id(key), False) for key in keys})
    return {key: entry.ending for key, entry in entries.items() if entry is not None}
