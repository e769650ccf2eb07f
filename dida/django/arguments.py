"""The input of a task's run: what `enqueue` sends, or the plain input of `dida run`, a schedule or a flow."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from inspect import Parameter
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import msgspec

from dida import decoding
from dida.errors import InvalidValue
from dida.functions.encoding import codec
from dida.functions.json_text import to_json
from dida.functions.signature import Signature, signature_of

JSON_TYPES = (str, int, float, bool, NoneType, list, dict, Any, Union, UnionType)
VARIABLE = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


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
    if '"django_task"' in text:
        with suppress(InvalidValue, msgspec.ValidationError):
            call = decoding.convert(codec(Any).decode(text, "input"), TaskCall)
            return call if call.django_task else None
    return None


class Parameters:
    """Reads a plain input as an operator would. A task gets only JSON values, so other annotations are ignored."""

    def __init__(self, task: Any, name: str) -> None:
        declared = list(signature_of(task.func).parameters.values())[task.takes_context :]
        self._declared = inspect.Signature([each.replace(annotation=_json_type(each, task.func)) for each in declared])
        self._signature: Signature | None = None
        self.text, self.schema = f"{self._declared} -> Any", dict[str, Any]()
        if not any(each.kind in VARIABLE for each in declared):

            def stand_in() -> None:
                """Has the task's parameters, after one for the step's context."""

            context = Parameter("_dida_context", Parameter.POSITIONAL_ONLY)
            vars(stand_in)["__signature__"] = inspect.Signature([context, *self._declared.parameters.values()])
            self._signature = Signature(stand_in, name, has_context=True)
            self.text, self.schema = self._signature.text, self._signature.schema

    def read(self, text: str, form: str = "") -> TaskCall:
        """Return the call that a plain input stands for. Raises InvalidValue if it does not fit."""
        if self._signature is None:
            return _read_variable(text, form)
        values = self._signature.bind(text, form).values
        given = {name: value for name, value in values.items() if value is not self._declared.parameters[name].default}
        bound = self._declared.bind_partial()
        bound.arguments.update(given)
        return TaskCall(list(bound.args), bound.kwargs)


def _read_variable(text: str, form: str) -> TaskCall:
    """For `*args` and `**kwargs`: an array has the positional arguments, an object the named ones."""
    if form == "text":
        return TaskCall([text], {})
    value = codec(Any).decode(text, "input") if text else []
    if form != "json" and isinstance(value, list | dict):
        return TaskCall(value, {}) if isinstance(value, list) else TaskCall([], value)
    return TaskCall([value], {})


def _json_type(parameter: Parameter, function: Callable[..., Any]) -> Any:
    with suppress(Exception):  # it may name something that is imported only for type checkers
        holder = SimpleNamespace(__annotations__={"": parameter.annotation})
        if _is_json(hint := get_type_hints(holder, inspect.unwrap(function).__globals__)[""]):
            codec(hint)  # it refuses unions whose members look alike
            return hint
    return Parameter.empty


def _is_json(hint: Any) -> bool:
    return (get_origin(hint) or hint) in JSON_TYPES and all(map(_is_json, get_args(hint)))
