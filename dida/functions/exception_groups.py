"""Looks inside exception groups, which `asyncio.TaskGroup` raises in place of its tasks' exceptions."""

from __future__ import annotations

from dida.errors import InvalidValue, NonRetryable


def leaves(problem: BaseException) -> list[BaseException]:
    """Return the exceptions in a group, those that forbid a retry first; or the exception itself if it is no group."""
    found, waiting = [], [problem]
    while waiting:
        if isinstance(each := waiting.pop(), BaseExceptionGroup):
            waiting += reversed(each.exceptions)
        else:
            found.append(each)
    return sorted(found, key=lambda each: not isinstance(each, NonRetryable | InvalidValue))


def drop_tracebacks(problem: BaseException | None) -> None:
    """Free the variables of the code that has failed. They may be large, and would wait for the garbage collector."""
    waiting = [problem]
    while waiting:
        if (each := waiting.pop()) is not None and each.__traceback__ is not None:
            BaseException.with_traceback(each, None)
            waiting += each.__cause__, each.__context__
            waiting += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
