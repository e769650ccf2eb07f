"""Helpers for the `outbox` option of the Celery and Django adapters, which names one of Django's databases."""

from __future__ import annotations

from functools import partial

from django.db import connections

from dida.errors import UserError
from dida.protocols.wire.runs import Run
from dida.sql import registry
from dida.sql.django.database import Django
from dida.sql.django.sending import outside_event_loop
from dida.sql.envelope import Envelope
from dida.sql.schema import OUTBOX


def database_named(alias: object) -> Django:
    """Return the database with this alias, and register it so that its outbox is relayed. Raises UserError."""
    if not isinstance(alias, str) or alias not in connections.settings:
        raise UserError(
            f"outbox must be an alias in DATABASES, not {alias!r}: use {' or '.join(map(repr, connections))}"
        )
    return Django(alias)


def is_in_transaction(db: Django) -> bool:
    """Return True inside `atomic`, or if autocommit was turned off by hand."""
    connection = connections[db.alias]
    return bool(connection.in_atomic_block or (connection.connection and not connection.autocommit))


def unsent_request(run: str, configured: Django | None) -> Run | None:
    """Return the request in a run's outbox row if that row is still unsent, or else None.

    If no outbox is `configured`, search all declared Django databases, since an SQL step may have inserted the row.
    """
    declared = [each for each in registry.databases() if isinstance(each, Django)]
    for db in [configured] if configured else declared:
        for (text,) in outside_event_loop(partial(_unsent_rows, db, run)):
            return Envelope.decode(text).request
    return None


def _unsent_rows(db: Django, run: str) -> list[tuple[str, ...]]:
    return db.current().rows(f"SELECT request FROM {OUTBOX} WHERE run_id = :run AND sent_at IS NULL", run=run)
