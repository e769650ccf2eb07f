"""Decides which options of `dida.task_options` a message gets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery._state import get_current_task

from dida.celery.message import TaskMessage
from dida.celery.sending import current_series
from dida.client.sending.task_options import current_options
from dida.errors import UserError

HEADER = "dida_options"
"""The message header that passes `dida.task_options` on to a task's retries. It also holds the task's id.

Celery copies the header into each retry. Some retries become separate runs.
"""
KEPT_BY_RETRIES = ("queue_key", "tags")
"""The `dida.task_options` that a task's retry inherits.

`unique` is left out, because the retry would be dropped as a duplicate of the run that sends it.
"""
UNLOCK = "celery.chord_unlock"


def attach_options(task: TaskMessage, queues: int) -> Mapping[str, Any]:
    """Return the `dida.task_options` that apply to a message. Raises UserError.

    The options that retries inherit are also saved in a header of the message. `queues` is the number of queues that
    the message goes to.
    """
    noted = task.headers.pop(HEADER, None) or {}
    options: Mapping[str, Any]
    if task.headers.get("retries") and task.id in (noted.get("id"), _running_id()):
        options = noted.get("options", {})
    elif (series := current_series()) is not None and series.is_canvas:
        options = {}
    else:
        options = current_options()
    if "unique" in options:
        _check_can_join(task, queues)
    if task.name == UNLOCK:  # it only polls for the chord's header, and must not use up the limit of its key
        return {}
    kept = {name: options[name] for name in KEPT_BY_RETRIES if name in options}
    if kept:
        task.headers[HEADER] = {"id": task.id, "options": kept}
    return options


def _running_id() -> str | None:
    task = get_current_task()
    return task.request.id if task else None


def _check_can_join(task: TaskMessage, queues: int) -> None:
    """Raise UserError if a message cannot safely be deduplicated by `unique` or `debounce`.

    A duplicate message never runs under its own task id, so nothing must wait for that id.
    """
    refusal = f"{task.name} cannot be sent with unique or debounce"
    if task.name == UNLOCK or task.headers.get("group") or _has_successors(task):
        raise UserError(f"{refusal}, because its canvas or link might never go on: send it outside that block")
    if not task.headers.get("ignore_result"):
        raise UserError(f"{refusal}, because its result might stay PENDING: set ignore_result=True")
    if queues > 1:
        raise UserError(f"{refusal}, because it is routed to {queues} queues: send it to one")


def _has_successors(task: TaskMessage) -> bool:
    # Any content type is safe, since the caller has just serialized the body.
    _, _, embedded = task.as_received({task.content_type}, False).payload
    return any((embedded or {}).get(name) for name in ("callbacks", "errbacks", "chain", "chord"))
