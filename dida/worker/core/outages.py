"""How a step gets through an outage of the storage, before and after its attempts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dida import errors
from dida.errors import DidaError
from dida.worker.core.budget import Budget
from dida.worker.core.effects import Fence, Pause, Secure, Work

OUTAGE_ERRORS = (errors.UNAVAILABLE, errors.UNKNOWN_OUTCOME, errors.TIMED_OUT)
"""The error codes which mean that the storage is unavailable or slow."""
RETRY_PAUSE = 0.2
"""The seconds before a request is repeated."""


def outlast_outage(effect: Callable[[], Fence | Secure], budget: Budget, now: Callable[[], float]) -> Work[Any]:
    """Perform a storage effect and return its result, retrying through an outage while `budget` allows.

    Raises DidaError for any other error, or once the step may wait no longer.
    """
    with budget.waiting("the storage", now):
        while True:
            try:
                return (yield effect())
            except DidaError as problem:
                if problem.code not in OUTAGE_ERRORS or not budget.may_wait(now()):
                    raise
            yield Pause(RETRY_PAUSE)
