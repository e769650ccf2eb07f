"""Makes Celery complete a report to the result backend that a lost attempt has left half done.

Celery skips two kinds of work that it finds begun: a chain's report to its chord, if the chain's failure is stored, and
a chord's body, if Redis has a claim on it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any
from uuid import UUID, uuid4

from celery import states

from dida.celery.sending import current_series, sent_once

_REDIS = "celery.backends.redis"


def counts_each_part_once(backend: Any) -> bool:
    """Return True if a result backend's chords count a task only once, even if it is reported twice."""
    return is_redis(backend) or str(backend.as_uri()).startswith("dida")


def is_redis(backend: Any) -> bool:
    """Return True for Celery's Redis backend, also behind Sentinel."""
    return str(backend.as_uri()).startswith(("redis", "sentinel"))


def around_get_state(original: Callable[[str], str]) -> Callable[[str], str]:
    """Wrap a backend's `get_state`, so that a repeated report takes no stored failure for a reported one."""

    def get_state(task_id: str) -> str:
        state, series = original(task_id), current_series()
        is_hidden = series is not None and series.may_be_repeat and state in states.PROPAGATE_STATES
        return str(states.PENDING) if is_hidden else state

    return get_state


def around_part_return(backend: Any, original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the Redis backend's `on_chord_part_return`, so that a repeated report releases its own earlier claim.

    What the chord sends is numbered apart, since a repetition sends nothing for a chord that is already complete.
    """
    module: Any = sys.modules.get(_REDIS)
    if getattr(module, "uuid4", None) is uuid4:  # only Celery 5.7 has claims
        module.uuid4 = _claim

    def on_chord_part_return(request: Any, *args: Any, **kwargs: Any) -> Any:
        series = current_series()
        if series is None or not request.group:
            return original(request, *args, **kwargs)
        with sent_once(series.key_for(request.group), may_be_repeat=series.may_be_repeat):
            claim = backend.get_key_for_group(request.group, ".c")
            if series.may_be_repeat and backend.get(claim) in (_claim().hex, _claim().hex.encode()):
                backend.delete(claim)
            return original(request, *args, **kwargs)

    return on_chord_part_return


def _claim() -> UUID:
    """Return the token with which a report claims a chord. It is the same in each repetition of the report."""
    series = current_series()
    return uuid4() if series is None else series.uuid_for("claim")
