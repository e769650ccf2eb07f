"""The private names of Django, and of the libraries beneath it, that this adapter uses."""

from __future__ import annotations

from dida.base.private_names import PrivateName

_UPLOADS = "keeping uploads out of a deployment"
_THREADS = "closing the connections of a task that calls asyncio.run"

NAMES = (
    PrivateName(
        "django.utils.connection", "BaseConnectionHandler._connections", "reusing cache connections", is_assigned=True
    ),
    PrivateName(
        "django.db.transaction", "Atomic._from_testcase", "ignoring the transaction of a TestCase", is_assigned=True
    ),
    PrivateName(
        "django.tasks.base", "TaskResult._return_value", "the results of tasks", is_assigned=True, since=(6, 0)
    ),
    PrivateName("django_tasks.base", "TaskResult._return_value", "the results of tasks", is_assigned=True),
    PrivateName("django.core.files.storage", "FileSystemStorage._save", _UPLOADS),
    PrivateName("django.core.files.storage", "FileSystemStorage._open", _UPLOADS),
    PrivateName("asgiref.sync", "_restore_context", "the queries of an async task in a test"),
    PrivateName("asgiref.sync", "SyncToAsync.thread_sensitive_context", _THREADS),
    PrivateName("asgiref.sync", "SyncToAsync.context_to_thread_executor", _THREADS),
    PrivateName(
        "psycopg_pool.pool", "ConnectionPool._check", "replacing a pool's dead connections quickly", is_assigned=True
    ),
)
