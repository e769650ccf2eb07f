"""Decides which of Celery's messages go through a database's outbox."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

from celery import signals
from celery._state import get_current_task
from celery.exceptions import ImproperlyConfigured

from dida.celery.client import SCHEME
from dida.celery.sending import current_series
from dida.errors import UserError
from dida.functions.sql_step import sql_body


class Beat:
    """Tells whether this process is `celery beat`."""

    is_running = False

    @classmethod
    def on_start(cls, **details: Any) -> None:
        """Receive `beat_init`."""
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
    """Return the database for a message that is sent now, or None if the message goes straight to DIDA.

    What Celery itself sends to continue a canvas belongs to no transaction, and neither do the tasks of `celery beat`.
    """
    is_unlocking = getattr(get_current_task(), "name", "") == "celery.chord_unlock"
    if current_series() is not None or is_unlocking or Beat.is_running:
        return None
    return sql_body.get() or configured_outbox(options)


def outbox_of(app: Any) -> Any:
    """Return the same for an application, which may have another broker."""
    if SCHEME not in str(app.conf.broker_write_url) or app.conf.task_always_eager:
        return None
    return current_outbox(app.conf.broker_transport_options)


def install() -> None:
    """Make `delay_on_commit` insert its row inside the transaction, because a crash would lose a commit hook."""
    from celery.contrib.django.task import DjangoTask  # Django is optional

    for method in ("delay", "apply_async"):
        original = getattr(DjangoTask, f"{method}_on_commit")
        setattr(DjangoTask, f"{method}_on_commit", _in_transaction(original, method))


def _in_transaction(original: Callable[..., None], method: str) -> Callable[..., None]:
    @wraps(original)
    def send(task: Any, /, *args: Any, **kwargs: Any) -> None:
        if getattr(outbox_of(task.app), "alias", None) == "default":  # Celery's hook waits for that database
            getattr(task, method)(*args, **kwargs)
        else:
            original(task, *args, **kwargs)

    return send
