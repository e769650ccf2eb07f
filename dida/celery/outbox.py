"""Decides which of Celery's messages go through a database's outbox."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any

from celery import signals
from celery._state import get_current_task
from celery.exceptions import ImproperlyConfigured
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import AsyncResult, ResultSet

from dida.base.adapters import declared_databases
from dida.celery.client import SCHEME
from dida.celery.sending import current_series
from dida.client.sending.task_options import call_with_options, current_options, is_in_block
from dida.errors import UserError
from dida.functions.origin import sql_body

if TYPE_CHECKING:
    from dida.sql.envelope import Envelope

UNCOMMITTED_TASK_MESSAGE = (
    "the task {} cannot start before this transaction commits, because its outbox row is part of it:"
    " wait for the result after the commit"
)


class Beat:
    """Tells whether this process is `celery beat`."""

    is_running = False

    @classmethod
    def on_start(cls, **details: Any) -> None:
        """Handle the signal `beat_init` by noting that this process is `celery beat`."""
        cls.is_running = True


signals.beat_init.connect(Beat.on_start, weak=False)


def configured_outbox(options: Mapping[str, Any] | None) -> Any:
    """Return the database that the transport options name, or None. Raises ImproperlyConfigured."""
    alias = (options or {}).get("outbox")
    if alias in (None, ""):
        return None
    try:
        from dida.sql.django.outbox import database_named  # Django is optional

        return database_named(alias)
    except (ImportError, UserError) as problem:
        why = "outbox needs Django: with SQLAlchemy, use db.submit" if isinstance(problem, ImportError) else problem
        raise ImproperlyConfigured(f"broker_transport_options: {why}") from None


def current_outbox(options: Mapping[str, Any] | None) -> Any:
    """Return the database whose outbox should take the next message, or None to send it straight to DIDA.

    Periodic tasks belong to no transaction, and so bypass the outbox. So do the messages that Celery sends to continue
    a canvas.
    """
    is_unlocking = getattr(get_current_task(), "name", "") == "celery.chord_unlock"
    if current_series() is not None or is_unlocking or Beat.is_running:
        return None
    return sql_body.get() or configured_outbox(options)


def outbox_of(app: Any) -> Any:
    """Return an application's `current_outbox`, or None if it has another broker or runs tasks eagerly."""
    if SCHEME not in str(app.conf.broker_write_url) or app.conf.task_always_eager:
        return None
    return current_outbox(app.conf.broker_transport_options)


def send_through(outbox: Any, envelope: Envelope, task_id: str) -> None:
    """Insert a task into the outbox.

    Waiting for its result within the same transaction then raises an error, if the database tracks the row (`holds`).
    """
    _guard_results()
    outbox.send(envelope, task_id=task_id)


@cache
def _guard_results() -> None:
    """Patch Celery's result classes so that waiting for an uncommitted task raises an error.

    Such a task cannot start until its outbox row is committed. The result classes are patched because the application
    may use any result backend.
    """
    AsyncResult.get = AsyncResult.wait = _unless_held(AsyncResult.get)
    ResultSet.join_native = _unless_held(ResultSet.join_native)  # join() calls get()


def _unless_held(wait: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(wait)
    def guarded(result: Any, timeout: float | None = None, *args: Any, **kwargs: Any) -> Any:
        databases = declared_databases()
        for id in _awaited_tasks(result):
            if any(database.holds(id) for database in databases):
                raise (ResultTimeout if timeout else RuntimeError)(UNCOMMITTED_TASK_MESSAGE.format(id))
        return wait(result, timeout, *args, **kwargs)

    return guarded


def _awaited_tasks(result: Any) -> Iterator[str]:
    """Yield the ids of a result's tasks, and of those that come before them in a canvas."""
    waiting, seen = [result], set()
    while waiting:
        each = waiting.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        waiting.append(getattr(each, "parent", None))
        if isinstance(each, ResultSet):
            waiting += each.results or ()
        else:
            yield each.id


@cache
def install() -> None:
    """Patch `delay_on_commit` and `apply_async_on_commit` to work with the outbox.

    With an outbox in Django's default database, the task's row is inserted inside the transaction, because a crash
    would lose a commit hook.

    Otherwise a commit hook is still used. It remembers the current `dida.task_options`, since their `with` block may
    end before the commit.
    """
    from celery.contrib.django.task import DjangoTask  # Django is optional

    for method in ("delay", "apply_async"):
        original = getattr(DjangoTask, f"{method}_on_commit")
        setattr(DjangoTask, f"{method}_on_commit", _in_transaction(original, method))


def _in_transaction(original: Callable[..., None], method: str) -> Callable[..., None]:
    from django.db import transaction  # Django is optional

    @wraps(original)
    def send(task: Any, /, *args: Any, **kwargs: Any) -> None:
        if getattr(outbox_of(task.app), "alias", None) == "default":  # Celery's hook waits for that database
            getattr(task, method)(*args, **kwargs)
        elif is_in_block() and SCHEME in str(task.app.conf.broker_write_url):
            later = partial(getattr(task, method), *args, **kwargs)
            transaction.on_commit(partial(call_with_options, current_options(), later))
        else:
            original(task, *args, **kwargs)

    return send
