"""For adapters whose users assume that a step never begins twice, or give it a time limit with each call."""

from __future__ import annotations

import os
from contextlib import suppress

from dida.errors import TimedOut, Unavailable
from dida.functions.context import Context, link_of_context
from dida.functions.link import Durability
from dida.functions.live import RecordOnce
from dida.wire.live import BEGUN

MAX_TRIES = 360
"""How many storage deadlines a step waits for a leader. Giving up fails it if its record was stored after all."""


def begin(context: Context, timeout: float | None, is_repeatable: bool) -> bool:
    """Call this just before the step's real work. Return False if that has begun before, and is not repeatable.

    From here on, a worker tells the next attempt how this one was lost (`StepLink.ending`). A retry of the run, or a
    `Continuation`, lets the work begin again. Raises DidaError.
    """
    link = link_of_context(context)
    if not is_repeatable and link.durability == Durability.LIVE and not _is_first(context):
        return False
    link.on_begin(timeout, is_repeatable)
    return True


def _is_first(context: Context) -> bool:
    request = RecordOnce(BEGUN, os.urandom(8).hex())
    for _ in range(MAX_TRIES):
        with suppress(Unavailable, TimedOut):
            return bool(context.storage.call(request) == request.value)
        if context.cancelled:
            break
    raise Unavailable("no scheduler has recorded that the step begins")
