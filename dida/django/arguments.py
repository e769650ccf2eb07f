"""Encodes and decodes the input of a Django task's run.

The input is either what `enqueue` sends, or the plain input of `dida run`, a schedule or a flow.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import msgspec

from dida.base import decoding
from dida.errors import InvalidValue
from dida.functions.json_text import to_json

if TYPE_CHECKING:
    from dida.functions.parameters import Parameters


class TaskCall(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One call of a Django task. A call that does not come from Django's `enqueue` has only `args` and `kwargs`."""

    args: list[Any]
    kwargs: dict[str, Any]
    django_task: str = ""
    """The dotted path of the task that the caller enqueued.

    The path is only compared with the paths of known tasks, and is never imported.
    """
    backend: str = ""
    queue_name: str = ""
    priority: int = 0
    run_after: datetime | None = None
    enqueued_at: datetime | None = None

    def encode(self) -> str:
        """Return this call as JSON, to be the input of a run. Raises InvalidValue."""
        fields = {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}
        return to_json(fields, f"the arguments of {self.django_task}")


def enqueued_call(text: str) -> TaskCall | None:
    """Decode a run's input that `enqueue` has sent. Return None for any other input."""
    from dida.functions.encoding import codec  # slow to import, and a sender does without

    if '"django_task"' in text:
        with suppress(InvalidValue, msgspec.ValidationError):
            call = decoding.convert(codec(Any).decode(text, "input"), TaskCall)
            return call if call.django_task else None
    return None


def parameters_of(task: Any, name: str) -> Parameters:
    """Return the parser that turns a plain input, such as that of `dida run`, into a task's arguments."""
    from dida.functions.parameters import Parameters

    return Parameters(task.func, name, task.takes_context)
