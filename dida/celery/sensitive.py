"""Keeps the arguments, results and errors of sensitive tasks out of Celery's logs, and marks what else holds them."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from itertools import islice
from typing import Any

from attrs import evolve

from dida.base.masking import masked
from dida.celery.message import TaskMessage, operator_name
from dida.celery.sending import current_series
from dida.functions.context import Context, link_of_context
from dida.functions.hidden_logs import hiding_errors
from dida.protocols.wire.runs import MAX_CARRIED
from dida.protocols.wire.sensitive import HIDDEN

HEADER = "dida_sensitive"
"""Marks a message that a sensitive task's canvas has sent, and that may have its result as an argument."""
LOGGERS = ("celery.app.trace", "celery.worker.strategy")
ERROR_LOGGERS = ("celery.app.trace", "celery.worker.request", "celery.backends.base", "celery.backends.dida")
"""Those to which Celery and its backends give a task's exception."""
MAX_NAME = 200
"""The most characters of a name in `CallInfo.carries`. Arguments that resemble a signature may have a longer one."""

in_sensitive_task: ContextVar[bool] = ContextVar("in_sensitive_task", default=False)


@contextmanager
def handling(task: Any, message: TaskMessage, context: Context) -> Iterator[None]:
    """Say for the length of the block whose message is being handled. `task` is None if it is unknown."""
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_hide_values)
    definition = getattr(task, "__dida__", None)
    is_marked = link_of_context(context).is_sensitive or message.headers.get(HEADER)
    with _sensitivity(bool(is_marked or (definition and definition.sensitive))):
        yield


def with_values_of_others(are_sensitive: bool) -> AbstractContextManager[None]:
    """Return a block in which any task counts as sensitive, if the values of other tasks that it handles are."""
    return _sensitivity(are_sensitive or in_sensitive_task.get())


@contextmanager
def _sensitivity(is_sensitive: bool) -> Iterator[None]:
    token = in_sensitive_task.set(is_sensitive)
    try:
        with hiding_errors(ERROR_LOGGERS, is_sensitive):
            yield
    finally:
        in_sensitive_task.reset(token)


def _hide_values(record: logging.LogRecord) -> bool:
    """Celery gives one dictionary to the message's format and to the handlers, as `data`."""
    data = getattr(record, "data", None)
    if isinstance(data, dict):
        for name in data.keys() & {"args", "kwargs", "return_value"}:
            if in_sensitive_task.get():
                data[name] = HIDDEN
            elif isinstance(data[name], str):
                data[name] = masked(data[name])
    return True


def with_inherited_mark(message: TaskMessage) -> TaskMessage:
    """Mark a callback, errback or replacement of a sensitive task. What its body sends is a task like any other."""
    if in_sensitive_task.get() and current_series() is not None:
        return evolve(message, headers={**message.headers, HEADER: True})
    return message


def carried_operators(message: TaskMessage) -> tuple[str, ...]:
    """Return the operators of the signatures in a body of JSON, such as the rest of its chain."""
    body = message.body.encode(errors="replace") if isinstance(message.body, str) else message.body
    if b'"task"' not in body and b'"task\\"' not in body:  # most messages need not be parsed
        return ()
    names = dict.fromkeys(_signature_names(body))
    return tuple(operator_name(name)[:MAX_NAME] for name in islice(names, MAX_CARRIED))


def _signature_names(text: str | bytes) -> list[str]:
    """Return the tasks of the signatures in a JSON text, also of those that were encoded as a string first."""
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


def stand_in(hidden: Mapping[str, str]) -> str:
    """Return a message without arguments for a task that the verb `tasks` lists as `hidden`."""
    headers = {**hidden, "argsrepr": HIDDEN, "kwargsrepr": HIDDEN}
    return TaskMessage(headers, {}, "[[], {}, {}]", "application/json", "utf-8").encode()
