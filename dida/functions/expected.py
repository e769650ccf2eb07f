"""Expected errors: exceptions with which an operator refuses its work, and which nobody needs to fix."""

from __future__ import annotations

from dida.errors import InvalidValue
from dida.functions.exception_groups import leaves
from dida.functions.live import Wait

Kinds = tuple[type[BaseException], ...]


def is_expected(problem: BaseException, expected: Kinds) -> bool:
    """Return True for an exception of an expected class, or a group that has no others."""
    return all(any(_counts_as(each, kind) for kind in expected) for each in leaves(problem))


def _counts_as(problem: BaseException, kind: type[BaseException]) -> bool:
    """Return True if an exception matches an expected class. `Wait` never does.

    InvalidValue does not match a broader class, which would hide that the step's arguments or result do not fit their
    types.
    """
    if isinstance(problem, InvalidValue) and not issubclass(kind, InvalidValue):
        return False
    return isinstance(problem, kind) and not isinstance(problem, Wait)


def wants_retry(problem: BaseException, expected: Kinds, retry_on: Kinds) -> bool:
    """Return True if an expected error should still be retried, because `retry_on` names it.

    Only a `retry_on` class that is an `expected` class, or a subclass of one, counts.
    """
    return is_expected(problem, tuple(kind for kind in retry_on if issubclass(kind, expected)))
