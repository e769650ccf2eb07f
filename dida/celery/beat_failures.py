"""Decides whether a periodic task that could not be sent gets another attempt.

Beat never tries again, and libraries such as celery-once raise an exception in order to skip an occurrence. So a send
is retried only after an outage of DIDA or of a database, or after a transaction conflict.
"""

from __future__ import annotations

from celery.beat import SchedulingError
from kombu.exceptions import OperationalError

from dida.base.adapters import declared_databases
from dida.celery.sending import Unroutable
from dida.errors import DidaError, NonRetryable, TimedOut, Unavailable, UnknownOutcome
from dida.sql.errors import Failure, classify

_DATABASE_ERRORS = {"DatabaseError", "InterfaceError"}
"""The names of the exception classes that every database driver defines (PEP 249)."""
_DATABASE_OUTAGES = (Failure.DISCONNECTED, Failure.READ_ONLY, Failure.CONFLICT)


class TimeDropped(SchedulingError, NonRetryable):  # type: ignore[misc]
    """Sending a periodic task has failed, and this occurrence is skipped instead of retried."""


def failure_to_send(label: str, problem: BaseException, hides_message: bool) -> Exception:
    """Return the error to raise when a periodic task could not be sent.

    It is a SchedulingError if a retry may help. Otherwise it is TimeDropped, which skips this occurrence.
    """
    if isinstance(problem, SchedulingError) and problem.__context__:  # its text has Celery's name for the entry
        problem = problem.__context__
    description = type(problem).__name__
    if str(problem) and not hides_message:
        description += f": {problem}"
    kind = SchedulingError if _is_outage(problem) else TimeDropped
    failure: Exception = kind(f"the periodic task {label} was not sent: {description}")
    failure.__cause__ = None if hides_message else problem
    return failure


def _is_outage(problem: BaseException) -> bool:
    """Return True if an error comes from an outage of DIDA or a database, or from a transaction conflict.

    A database's errors count only if this process has a `dida.sql` database. The whole chain of causes is examined,
    because kombu and the ORMs wrap all errors alike.
    """
    chain = _chain(problem)
    if any(isinstance(each, Unavailable | TimedOut | UnknownOutcome) for each in chain):
        return True
    if any(isinstance(each, DidaError | Unroutable) for each in chain):
        return False
    if any(isinstance(each, OperationalError) for each in chain):
        return True
    errors = [each for each in chain if _DATABASE_ERRORS & {kind.__name__ for kind in type(each).__mro__}]
    return bool(errors and declared_databases()) and classify(_vendor(errors[-1]), errors[-1]) in _DATABASE_OUTAGES


def _chain(problem: BaseException) -> list[BaseException]:
    """Return an exception and its causes, from the outermost to the innermost."""
    chain = [problem]
    while True:
        last = chain[-1]
        cause = last.__context__ if last.__cause__ is None else last.__cause__
        if cause is None or cause in chain:
            return chain
        chain.append(cause)


def _vendor(error: BaseException) -> str:
    driver = type(error).__module__.lower()
    if "sqlite" in driver:
        return "sqlite"
    return "mysql" if any(name in driver for name in ("mysql", "mariadb", "asyncmy")) else "postgresql"
