"""Looks inside exception groups, which `asyncio.TaskGroup` raises in place of its tasks' exceptions."""

from __future__ import annotations

from dida.errors import InvalidValue, NonRetryable


def leaves(problem: BaseException) -> list[BaseException]:
    """Flatten an exception group into a list, with the non-retryable exceptions first.

    An exception that is not a group gives a list of itself.
    """
    found, waiting = [], [problem]
    while waiting:
        if isinstance(each := waiting.pop(), BaseExceptionGroup):
            waiting += reversed(each.exceptions)
        else:
            found.append(each)
    return sorted(found, key=lambda each: not isinstance(each, NonRetryable | InvalidValue))


def drop_tracebacks(problem: BaseException | None) -> None:
    """Remove the tracebacks from an exception, its causes and contexts, and the exceptions in its groups.

    This frees the local variables of the failed code at once. They may be large, and would otherwise wait for the
    garbage collector.
    """
    waiting = [problem]
    while waiting:
        if (each := waiting.pop()) is not None and each.__traceback__ is not None:
            BaseException.with_traceback(each, None)
            waiting += each.__cause__, each.__context__
            waiting += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
