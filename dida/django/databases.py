"""Manages Django's database connections around each step, as Django does around a request.

Each step then starts with working connections and an empty query log.

Django's connections belong to threads. This module covers the step's own thread, the one for `sync_to_async`, and those
of an asyncio step's default executor. It does not cover threads that the step starts itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, TypeVar
from weakref import WeakSet

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import close_old_connections, connections, reset_queries

from dida.worker.runner.executor import SharedExecutor

T = TypeVar("T")

_MYSQL_IN_TRANSACTION = 1
"""The bit of the server's status that MySQL sets during a transaction."""
_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
"""The event loops whose default executor has been replaced with an `_Executor`."""


def enable_health_checks() -> None:
    """Make Django test each database connection before a step reuses it, whatever the settings say.

    It also closes this thread's connections, and the pools. Call it after the project has been imported.
    """
    for connection in connections.all(initialized_only=True):  # what the imports have opened
        connection.close()
    for alias, settings in connections.settings.items():
        settings["CONN_HEALTH_CHECKS"] = True
        if settings["OPTIONS"].get("pool") and hasattr(connections[alias], "close_pool"):
            connections[alias].close_pool()
            if connections[alias].vendor == "postgresql" and not _has_own_check(settings["OPTIONS"]["pool"]):
                _check_all_after_a_failure(connections[alias].pool)


def _has_own_check(options: object) -> bool:
    return isinstance(options, dict) and bool(options.get("check"))


def _check_all_after_a_failure(pool: Any) -> None:
    """Make a psycopg pool check all its connections as soon as one is found dead.

    The pool doubles its pause after each dead connection, so ten of them would otherwise outlast a step's timeout.
    """

    def check(connection: Any) -> None:
        try:
            pool.check_connection(connection)
        except Exception:
            pool.check()
            raise

    pool._check = check  # Django 5.2 does not let OPTIONS set it


def in_thread() -> Iterator[None]:
    """Middleware that cleans up database connections before and after a step that has its thread to itself."""
    close_old_connections()
    try:
        yield
    finally:
        reset_queries()
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:  # later steps would run in a transaction that nobody commits
                connection.close()
                del connections[connection.alias]
        close_old_connections()
        for connection in connections.all(initialized_only=True):
            if connection.connection is not None and _is_left_in_transaction(connection):
                connection.close()


def _is_left_in_transaction(connection: Any) -> bool:
    """Return True if the driver has a transaction open, even one that raw SQL has begun and Django knows nothing of."""
    driver = connection.connection
    if hasattr(driver, "in_transaction"):  # SQLite, and MySQL's own connector
        return bool(driver.in_transaction)
    if connection.vendor == "postgresql":
        return bool(driver.info.transaction_status)
    if hasattr(driver, "server_status"):  # PyMySQL
        return bool(driver.server_status & _MYSQL_IN_TRANSACTION)
    if connection.vendor == "mysql":  # mysqlclient cannot tell, so end any transaction
        try:
            driver.rollback()
        except connection.Database.Error:
            return True
    return False


def own_sync_thread() -> Iterator[None]:
    """Middleware that gives a `def` step its own `sync_to_async` thread, in case it calls `asyncio.run`.

    Otherwise `sync_to_async` would use one thread for the whole process, whose connections are never checked.
    """
    scope = ThreadSensitiveContext()
    SyncToAsync.thread_sensitive_context.set(scope)
    try:
        yield
    finally:
        if executor := SyncToAsync.context_to_thread_executor.pop(scope, None):
            executor.submit(connections.close_all)
            executor.shutdown(wait=False)


def on_reactor() -> Iterator[None]:
    """Middleware that closes broken or expired connections around a step that shares the reactor's thread.

    It skips those in a transaction, which may belong to another step.
    """

    def close_idle() -> None:
        reset_queries()
        for connection in connections.all(initialized_only=True):
            if not connection.in_atomic_block:
                connection.close_if_unusable_or_obsolete()

    close_idle()
    try:
        yield
    finally:
        close_idle()


async def on_loop() -> AsyncIterator[None]:
    """Middleware that gives an asyncio step its own `sync_to_async` thread, as ASGI does for a request.

    That thread's connections are closed afterwards.
    """
    if (loop := asyncio.get_running_loop()) not in _loops:
        _loops.add(loop)
        shared = getattr(loop, "_default_executor", None)
        loop.set_default_executor(_Executor(shared.size if isinstance(shared, SharedExecutor) else 0))
    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(connections.close_all)()


class _Executor(SharedExecutor):
    """An event loop's default executor, which cleans up database connections around each call.

    It runs `asyncio.to_thread`, and `sync_to_async` with `thread_sensitive=False`.
    """

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        def call() -> T:
            with contextmanager(in_thread)():
                return fn(*args, **kwargs)

        return super().submit(call)
