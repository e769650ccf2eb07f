"""Expected errors: exceptions with which an operator refuses its work, and which nobody needs to fix."""

from __future__ import annotations

from dida.errors import InvalidValue
from dida.functions.exception_groups import leaves
from dida.functions.live import Wait

Kinds = tuple[type[BaseException], ...]


def is_expected(problem: BaseException, expected: Kinds) -> bool:
    """Return True if an exception matches one of the `expected` classes.

    For an exception group, every exception in the group must match.
    """
    return all(any(_counts_as(each, kind) for kind in expected) for each in leaves(problem))


def _counts_as(problem: BaseException, kind: type[BaseException]) -> bool:
    """Return True if an exception matches the expected class `kind`.

    `Wait` never matches. InvalidValue does not match its base classes, such as `Exception`. Otherwise a step's invalid
    arguments or result would pass as an expected error.
    """
    if isinstance(problem, InvalidValue) and not issubclass(kind, InvalidValue):
        return False
    return isinstance(problem, kind) and not isinstance(problem, Wait)


def wants_retry(problem: BaseException, expected: Kinds, retry_on: Kinds) -> bool:
    """Return True if an expected error should still be retried, because `retry_on` names it.

    A class in `retry_on` counts only if it is in `expected`, or is a subclass of a class in `expected`.
    """
    return is_expected(problem, tuple(kind for kind in retry_on if issubclass(kind, expected)))
