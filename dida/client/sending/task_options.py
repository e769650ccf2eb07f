"""Implements `dida.task_options`, which sets run options for Celery and Django tasks, whose calls cannot pass them.

A block stores its options in a context variable. An adapter reads them when the application sends a task, and takes
them along if the task is stored later.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, NamedTuple, TypedDict, Unpack

from dida.base.adapters import install_outbox_hooks
from dida.errors import BadRequest
from dida.functions.warnings import collector
from dida.protocols.wire.options import MAX_TAGS, documented, merged_options, to_fields
from dida.protocols.wire.runs import TASK_ID
from dida.protocols.wire.settings import Duration


class TaskOptions(TypedDict, total=False):
    """The run options that `task_options` accepts. Celery and Django have no way of their own to set them."""

    queue_key: str | None
    tags: Mapping[str, str] | None
    unique: str | None
    debounce: Duration | None
    max_wait: Duration | None


class _Block(NamedTuple):
    fields: Mapping[str, Any]
    attempt: object
    """Identifies the task attempt that entered the `with` block, if any.

    The options apply only to that attempt. This matters in tests, where a task executes inside its sender's block.
    """
    outer: _Block | None


_block: ContextVar[_Block | None] = ContextVar("task_options", default=None)


@documented(TaskOptions)
def task_options(**options: Unpack[TaskOptions]) -> AbstractContextManager[None]:
    """Return a context manager that gives run options to the tasks that are sent in its block.

    It covers `enqueue`, and Celery's and Django's tasks unless they have another broker or backend. It applies to the
    current thread or coroutine. In a nested block, tags are merged and other options replace the outer ones. `None`
    removes an outer option.

    Raises `TypeError` for an unknown option, and `BadRequest` for an invalid value.
    """
    to_fields(options, TaskOptions)  # it refuses the other run options
    return _Options(options)


class _Options(AbstractContextManager[None]):
    """The context manager that `task_options` returns. It has no mutable state, so threads can share it.

    It cannot be used as a decorator. On an `async def`, a decorator would exit before the body runs.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options

    def __enter__(self) -> None:

        fields = {name: value for name, value in merged_options(current_options(), self._options).items() if value}
        _check(fields)
        if "django.db" in sys.modules:
            _prepare_commit_hooks()
        _block.set(_Block(fields, collector.get_own(), _block.get()))

    def __exit__(self, *details: object) -> None:
        block = _block.get()
        _block.set(block.outer if block else None)


def _check(fields: Mapping[str, Any]) -> None:
    if "debounce" in fields and "unique" not in fields:
        raise BadRequest("debounce needs a unique key")
    if "max_wait" in fields and "debounce" not in fields:
        raise BadRequest("max_wait needs debounce")
    tags = fields.get("tags", {})
    if TASK_ID in tags:
        raise BadRequest(f"the tag {TASK_ID} is reserved for the id of a Celery task: use another name")
    if len(tags) >= MAX_TAGS:
        raise BadRequest(f"a task can have at most {MAX_TAGS - 1} tags, not {len(tags)}")


@cache
def _prepare_commit_hooks() -> None:
    with suppress(ImportError):  # a Celery that is too old for DIDA has another broker
        install_outbox_hooks()


def current_options() -> Mapping[str, Any]:
    """Return the options of the enclosing `task_options` block, as fields for a run's request.

    The result is empty if there is no block, or if it was entered outside the running task attempt.
    """
    block = _block.get()
    return block.fields if block is not None and block.attempt is collector.get_own() else {}


def is_in_block() -> bool:
    """Return True inside any `task_options` block, even one whose options do not apply to the running step."""
    return _block.get() is not None


def call_with_options(fields: Mapping[str, Any], send: Callable[[], object]) -> None:
    """Call a function with exactly these options, which `current_options` has returned earlier."""
    token = _block.set(_Block(fields, collector.get_own(), None))
    try:
        send()
    finally:
        _block.reset(token)
