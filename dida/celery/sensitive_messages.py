"""Marks the messages that may hold the values of a sensitive task. `dida.celery.sensitive` hides those values."""

from __future__ import annotations

import json
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from typing import Any

from msgspec.structs import replace

from dida.celery.message import TaskMessage, operator_name
from dida.celery.sending import current_series
from dida.protocols.wire.runs import MAX_CARRIED

HEADER = "dida_sensitive"
"""The header that marks a message as sensitive.

It is set on the messages that continue a sensitive task's canvas, since their arguments may include that task's result.
"""
MAX_NAME = 200
"""The length to which the operator names found in a message's body are truncated (`CallInfo.carries`).

Overlong names can come from arguments that merely look like a Celery signature.
"""

in_sensitive_task: ContextVar[bool] = ContextVar("in_sensitive_task", default=False)


def with_inherited_mark(message: TaskMessage) -> TaskMessage:
    """Mark a message as sensitive if it is a callback, errback or replacement of a sensitive task.

    Messages that the task's body sends are not marked.
    """
    if in_sensitive_task.get() and current_series() is not None:
        return replace(message, headers={**message.headers, HEADER: True})
    return message


def carried_operators(message: TaskMessage) -> tuple[str, ...]:
    """Return up to `MAX_CARRIED` operator names from the signatures in a message's JSON body, such as its chain."""
    body = message.body.encode(errors="replace") if isinstance(message.body, str) else message.body
    if b'"task"' not in body and b'"task\\"' not in body:  # most messages need not be parsed
        return ()
    names = dict.fromkeys(_signature_names(body))
    return tuple(operator_name(name)[:MAX_NAME] for name in islice(names, MAX_CARRIED))


def _signature_names(text: str | bytes) -> list[str]:
    """Return the task names of all signatures in a JSON text, including JSON that is nested in strings."""
    names = []
    unread: list[Any] = []
    with suppress(ValueError, RecursionError):  # a body of another format may merely resemble JSON
        unread.append(json.loads(text))
    while unread:
        value = unread.pop()
        if isinstance(value, dict):
            if isinstance(value.get("task"), str) and ("args" in value or "kwargs" in value):
                names.append(value["task"])
            unread += value.values()
        elif isinstance(value, list):
            unread += value
        elif isinstance(value, str) and '"task"' in value:
            names += _signature_names(value)
    return names
