"""Finds what a worker must call to run a task. Django's own backends use `Task.call`, which a project may override."""

from __future__ import annotations

from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import sync_to_async

from dida.django import api


def body_of(task: Any) -> Callable[..., Any]:
    """Return the callable that runs a Django task. It is asynchronous if the task's function is."""
    body: Callable[..., Any] = task.func
    if not iscoroutinefunction(body):
        body = task.call if _is_overridden(task, "call") else body
    elif _is_overridden(task, "call"):
        body = sync_to_async(task.call)  # the function itself comes back to this event loop
    elif _is_overridden(task, "acall"):
        body = task.acall
    return body


def _is_overridden(task: Any, method: str) -> bool:
    """Return True if the task's method is not Django's own, because of a subclass or a monkeypatch.

    It checks the method's globals, since a patch may have copied the original's `__module__`.
    """
    namespace = getattr(getattr(task, method), "__globals__", {})
    return bool(namespace.get("__name__") != api.library_of(task).Task.__module__)
