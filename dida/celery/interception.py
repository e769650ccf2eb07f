"""Wraps methods of Celery's tasks and result backends, so that the current `Ending` can record outcomes first.

Celery has no hook between a task's body and its callbacks, so this wraps the few methods involved. A wrapper acts only
while a message of that very task is being executed. So a plain `task()` and an eager call work as before.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from threading import Lock
from typing import Any

from celery.app import trace

from dida.celery.ending import Ending
from dida.celery.repeated_reports import around_get_state, around_part_return, counts_each_part_once, is_redis
from dida.celery.store import before_put

Function = Callable[..., Any]
MARKER = "_dida_intercepts"

_current: ContextVar[Ending | None] = ContextVar("ending", default=None)
_building = Lock()


@contextmanager
def intercepting(ending: Ending | None) -> Iterator[None]:
    """Route Celery's calls for a task through `ending` within the block. With None, nothing is intercepted."""
    if ending is not None:
        intercept_backend(ending.task.backend)  # each thread has its own
    token = _current.set(ending)
    put_token = before_put.set(ending.before_put if ending else None)
    try:
        yield
    finally:
        before_put.reset(put_token)
        _current.reset(token)


def intercept_backend(backend: Any) -> None:
    """Wrap the methods with which Celery reports an outcome to a result backend, unless they are wrapped already."""
    if MARKER not in vars(backend):
        for name in ("mark_as_done", "mark_as_failure", "mark_as_revoked"):
            setattr(backend, name, _around_mark(method_of(backend, name), name))
        if counts_each_part_once(backend):
            backend.get_state = around_get_state(method_of(backend, "get_state"))
        if is_redis(backend):
            backend.on_chord_part_return = around_part_return(backend, method_of(backend, "on_chord_part_return"))
        setattr(backend, MARKER, True)


def intercept_methods(task: Any) -> None:
    """Wrap a task's `on_replace` and `update_state`, so that they go through the current `Ending`."""
    task.on_replace = _around_replace(task, method_of(task, "on_replace"))
    task.update_state = _around_update_state(task, method_of(task, "update_state"))


def build_tracer(task: Any, hostname: str) -> Any:
    """Build Celery's tracer for a task, with a hook that records the outcome of the task's body.

    The hook calls the body through the current `Ending`.
    """
    kind = type(task)
    with _building, _replaced(task, "before_start", _around_before_start(task, task.before_start)):
        if trace.task_has_custom(task, "__call__") and not hasattr(kind.__call__, MARKER):
            kind.__call__ = _around_body(None, kind.__call__)
        with _replaced(task, "run", _around_body(task, task.run)):
            # Sentry and others replace this function, so it must be looked up now.
            return trace.build_tracer(task.name, task, task.app.loader, hostname, app=task.app)


@contextmanager
def _replaced(task: Any, name: str, wrapper: Function) -> Iterator[None]:
    """Replace a task's method with `wrapper` for the duration of the block.

    The original is not restored if another library has wrapped the method in the meantime.
    """
    members = vars(task)
    original = members.get(name)
    members[name] = wrapper
    try:
        yield
    finally:
        if members[name] is wrapper:
            del members[name]
            if original is not None:
                members[name] = original


def method_of(owner: Any, name: str) -> Function:
    """Return a callable for an object's current method, for a wrapper to call.

    A method of the class is looked up at each call, so that a test can still patch it.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        found = next(vars(base)[name] for base in type(owner).__mro__ if name in vars(base))
        return (found.__get__(owner) if hasattr(type(found), "__get__") else found)(*args, **kwargs)

    own: Function = vars(owner).get(name, call)
    return own


def ending_of(task: Any) -> Ending | None:
    """Return the current `Ending` if this process is executing a message of `task`. An eager call gets None."""
    ending = _current.get()
    is_own = ending is not None and ending.task is task and ending.pid == os.getpid()
    return ending if is_own and not task.request.is_eager else None


def _around_body(task: Any, body: Function) -> Function:
    """Wrap a task's body so that the current `Ending` can record its outcome.

    If `task` is None, `body` is an unbound method that gets the task as its first argument.
    """

    @wraps(body)
    def call_body(*args: Any, **kwargs: Any) -> Any:
        ending = ending_of(args[0] if task is None else task)
        if ending is None or ending.has_entered:
            return body(*args, **kwargs)
        return ending.call_body(body, args, kwargs)

    setattr(call_body, MARKER, True)
    return call_body


def _around_before_start(task: Any, original: Function) -> Function:
    def before_start(*args: Any) -> None:
        ending = ending_of(task)
        if ending is None or not ending.is_inherited:
            original(*args)

    return before_start


def _around_replace(task: Any, original: Function) -> Function:
    def on_replace(sig: Any) -> Any:
        ending = ending_of(task)
        return original(sig) if ending is None else ending.replace(original, sig)

    return on_replace


def _around_update_state(task: Any, original: Function) -> Function:
    def update_state(*args: Any, **kwargs: Any) -> Any:
        ending = ending_of(task)
        return original(*args, **kwargs) if ending is None or ending.may_update_state() else None

    return update_state


def _around_mark(original: Function, name: str) -> Function:
    def mark(task_id: str, *args: Any, **kwargs: Any) -> Any:
        ending = _current.get()
        if ending is None or not (args and ending.is_final_mark(task_id)):
            return original(task_id, *args, **kwargs)
        request = kwargs.get("request") or ending.task.request
        problem = args[0] if name == "mark_as_failure" else None
        return ending.mark(name, lambda: original(task_id, *args, **kwargs), request, problem)

    return mark
