"""Enqueueing inside database transactions, which a worker's own connection cannot see into."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from traceback import walk_stack
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from dida.functions.warnings import DidaWarning

_LIBRARIES = ("dida.django.", "django.tasks.", "django_tasks.", "django.db.")
"""The packages whose frames lie between the project's call of `enqueue` and this module."""
_warned: set[tuple[str, int]] = set()
"""The call sites that have had their warning."""


class _AfterCommit:
    """A commit hook that calls `send` once all the transactions with which it is registered have committed."""

    def __init__(self, result: Any, send: Callable[[], object], transactions: int) -> None:
        self.result = result
        self._send = send
        self.uncommitted = transactions

    def __call__(self) -> None:
        self.uncommitted -= 1
        if self.uncommitted == 0:
            self._send()


def _in_transaction() -> list[Any]:
    return [each for each in connections.all(initialized_only=True) if each.in_atomic_block]


def defer_until_commit(result: Any, send: Callable[[], object]) -> bool:
    """Have `send` called when this thread's transactions have committed. Return False if it has none.

    Django raises TransactionManagementError if autocommit was turned off by hand, since it cannot see that commit.
    """
    waiting_for = _in_transaction()
    for each in connections.all(initialized_only=True):
        if each.alias == DEFAULT_DB_ALIAS and each.connection and not (each.autocommit or each.in_atomic_block):
            waiting_for.insert(0, each)
    hook = _AfterCommit(result, send, len(waiting_for))
    for connection in waiting_for:
        connection.on_commit(hook)
    return bool(waiting_for)


def uncommitted_result(id: str) -> Any | None:
    """Return the result with that id if its task waits for a transaction of this thread."""
    for connection in _in_transaction():
        for _, hook, _ in connection.run_on_commit:
            if isinstance(hook, _AfterCommit) and hook.uncommitted and hook.result.id == id:
                return hook.result
    return None


def warn_if_in_transaction(task: Any) -> None:
    """Warn once for each line that enqueues in a transaction. The one that wraps a `TestCase` does not count."""
    blocks = (block for connection in _in_transaction() for block in connection.atomic_blocks)
    if all(getattr(block, "_from_testcase", False) for block in blocks):
        return
    for frame, line in walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(_LIBRARIES):
            site = frame.f_code.co_filename, line
            if site not in _warned:
                _warned.add(site)
                text = (
                    f"{task.module_path} is enqueued inside a transaction, so it may start before the commit, and"
                    ' runs even after a rollback: add "OPTIONS": {"enqueue_on_commit": True} to the backend in TASKS'
                )
                warnings.warn_explicit(text, DidaWarning, *site, module)
            return
