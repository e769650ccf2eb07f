"""Fetches the stack traces of a running task, for the command line and the gateway."""

from __future__ import annotations

from typing import Any

from dida.client.requests.conversation import Call, Conversation
from dida.errors import UNKNOWN_VERB, BadRequest, DidaError
from dida.protocols.wire.control import ReadStack
from dida.protocols.wire.settings import build


def read_stacks(talk: Conversation, run: str) -> Call[dict[str, Any]]:
    """Return a run's current stack traces, as the fields `run`, `stacks` and `note`.

    Raises NoSuchRun, or BadRequest if the scheduler is too old.
    """
    try:
        reply = yield from talk.ask_leader(build(ReadStack, run=run), slow=True)
    except DidaError as problem:
        if problem.code == UNKNOWN_VERB:
            raise BadRequest("the scheduler or the gateway is too old to show stacks: upgrade it") from None
        raise
    return {name: reply.object[name] for name in ("run", "stacks", "note")}
