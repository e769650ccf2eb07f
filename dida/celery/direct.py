"""Direct calls: a flow, a schedule or a client runs a task as an operator, and expects its result as the output.

If such a task replaces itself, the tasks of the replacement get a stamp. The one that has the final result, or the
first that fails, stores the outcome under that stamp. The original run waits for it in the ledger.
"""

from __future__ import annotations

from typing import Any

from celery.canvas import StampingVisitor
from kombu.exceptions import KombuError
from kombu.serialization import dumps

from dida.celery.message import TaskMessage
from dida.errors import InvalidValue
from dida.functions.parameters import Arguments

DIRECT = "dida_direct"
"""The header of a direct call, which its retries keep."""
STAMP = "dida_outcome"
"""Its value is the original task's id, a slash and a unique text."""


def message_for(task: Any, arguments: Arguments, id: str) -> TaskMessage:
    """Return the message that `apply_async` would have sent."""
    headers, properties, body, _ = task.app.amqp.as_task_v2(id, task.name, *arguments, ignore_result=task.ignore_result)
    try:
        content_type, encoding, data = dumps(body, task.serializer)
    except KombuError as problem:
        raise InvalidValue(f"the serializer {task.serializer} cannot encode the arguments: {problem}") from None
    return TaskMessage({**headers, DIRECT: True}, properties, data, content_type, encoding)


def stamp_of(stamps: dict[str, Any] | None) -> str:
    """Return the stamp of a task that is part of a replacement, and otherwise an empty text."""
    stamp = (stamps or {}).get(STAMP) or ""
    return str(stamp[0] if isinstance(stamp, list) else stamp)


class _Visitor(StampingVisitor):  # type: ignore[misc]
    """Without a visitor, Celery does not stamp the body of a chord."""

    def on_signature(self, sig: Any, **headers: Any) -> dict[str, Any]:
        return {}


def stamp_replacement(request: Any, replacement: Any, token: str) -> None:
    """Stamp the signature that replaces a direct call or one of its replacements. `token` is the unique text."""
    stamp = stamp_of(request.stamps)
    if request.get(DIRECT):
        stamp = request.properties[STAMP] = f"{request.id}/{token}"
    if stamp:
        replacement.stamp(_Visitor(), **{STAMP: stamp})
