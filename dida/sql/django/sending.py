"""Inserts outbox rows on Django's connections."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any, TypeVar

from asgiref.sync import AsyncToSync
from django.db import connections, transaction

from dida.client.connections.driver import is_debugging
from dida.client.sending.shared import test_client
from dida.sql.database import Database
from dida.sql.envelope import Envelope
from dida.sql.schema import OUTBOX
from dida.sql.sender import hand_to_debugger, hand_to_test, row_for

T = TypeVar("T")


class _HeldRow:
    """A no-op commit hook that marks an outbox row as uncommitted.

    Django drops it when the row is rolled back, or when `atomic` commits it.
    """

    def __init__(self, *ids: str) -> None:
        self.ids = ids

    def __call__(self) -> None:
        pass


def insert(db: Database, envelope: Envelope, session: Any, task_id: str) -> None:
    """Insert a row in the current transaction. Outside a transaction, it commits at once."""
    statements = db.current(session)
    if is_debugging():
        hand_to_debugger(envelope)
        return
    connection = connections[db.name]
    is_in_testcase = any(_is_testcase(block) for block in connection.atomic_blocks)
    row = row_for(envelope, may_commit=not is_in_testcase)
    with transaction.mark_for_rollback_on_error(db.name):  # as for a model's save()
        statements.insert(OUTBOX, **row)
    if test_client() is not None:
        _relay_in_test(db, envelope)
        return
    if connection.in_atomic_block and not is_in_testcase:  # a TestCase may count the commit hooks
        connection.on_commit(_HeldRow(envelope.run_id, task_id))


def holds_row(alias: str, id: str) -> bool:
    """Return True if this thread's transaction has inserted the row with this run id or task id."""
    own = [each for each in connections.all(initialized_only=True) if each.alias == alias]
    return any(type(hook) is _HeldRow and id in hook.ids for each in own for hook in _uncommitted_hooks(each))


def _uncommitted_hooks(connection: Any) -> list[object]:
    """Return the connection's `on_commit` hooks whose transaction has certainly not committed yet.

    After a manual `commit()`, Django retains old hooks until autocommit is on again. In that case, only the hooks added
    under a savepoint that is still open are returned. They must be newer than that commit.
    """
    has_committed = connection.run_commit_hooks_on_set_autocommit_on
    still_open = set(connection.savepoint_ids) - {None}
    return [hook for savepoints, hook, _ in connection.run_on_commit if not has_committed or savepoints & still_open]


def _is_testcase(block: Any) -> bool:
    return getattr(block, "_from_testcase", False)


def outside_event_loop(work: Callable[[], T]) -> T:
    """Call `work`, which queries the database, in another thread if this one runs an event loop.

    Async views call `delay()` too, but Django refuses queries on their thread. With `DJANGO_ALLOW_ASYNC_UNSAFE` it
    allows them, so `work` stays in this thread.
    """
    if asyncio._get_running_loop() is None or os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        return work()
    context = copy_context()
    waiting_thread = getattr(AsyncToSync.executors, "current", None)  # it has the transaction, if there is one
    if waiting_thread is not None:
        try:
            future = waiting_thread.submit(context.run, work)
        except RuntimeError:
            pass  # this asyncio task has outlived its async_to_sync
        else:
            result: T = future.result()
            return result
    with ThreadPoolExecutor(1) as thread:
        try:
            return thread.submit(context.run, work).result()
        finally:
            thread.submit(connections.close_all)


def _relay_in_test(db: Database, envelope: Envelope) -> None:
    """In a test, queue an outbox row, and try to start its run when the row's `atomic` block commits.

    Outside a transaction, that happens at once. The transaction that wraps a `TestCase` never commits, so it is
    ignored. Inside a step, or with autocommit off, the row may stay queued until the test's relay runs again.
    """
    connection = connections[db.name]

    def exists() -> bool | None:
        own = connections[db.name]
        if own.needs_rollback or (own is not connection and connection.in_atomic_block):
            return None
        return bool(db.current().rows(f"SELECT 1 FROM {OUTBOX} WHERE run_id = :run", run=envelope.run_id))

    relay = hand_to_test(envelope, lambda: outside_event_loop(exists))
    if not all(_is_testcase(block) for block in connection.atomic_blocks):
        connection.on_commit(relay)
    elif connection.in_atomic_block or connection.autocommit:
        relay()
