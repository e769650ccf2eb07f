"""The input of a task's run: what `enqueue` sends, or the plain input of `dida run`, a schedule or a flow."""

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
    """One call of a task. All members but the arguments are empty unless it was enqueued through Django."""

    args: list[Any]
    kwargs: dict[str, Any]
    django_task: str = ""
    """The path of the task that the caller means. It is compared, and never imported."""
    backend: str = ""
    queue_name: str = ""
    priority: int = 0
    run_after: datetime | None = None
    enqueued_at: datetime | None = None

    def encode(self) -> str:
        """Return the input of its run. Raises InvalidValue."""
        members = {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}
        return to_json(members, f"the arguments of {self.django_task}")


def enqueued_call(text: str) -> TaskCall | None:
    """Return the call in an input that `enqueue` has sent; None for any other input."""
    from dida.functions.encoding import codec  # slow to import, and a sender does without

    if '"django_task"' in text:
        with suppress(InvalidValue, msgspec.ValidationError):
            call = decoding.convert(codec(Any).decode(text, "input"), TaskCall)
            return call if call.django_task else None
    return None


def parameters_of(task: Any, name: str) -> Parameters:
    """Return what reads a plain input for a task."""
    from dida.functions.parameters import Parameters

    return Parameters(task.func, name, task.takes_context)
