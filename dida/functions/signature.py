"""How a function's parameters and result map to a step's input and output."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, get_type_hints

import msgspec

from dida.errors import InvalidValue, UserError
from dida.functions.context import BaseContext
from dida.functions.encoding import Codec, codec, to_json, type_name


class Signature:
    """One parameter takes the whole input; several take a JSON object by name, or an array by position.

    `has_context`: the first parameter is not part of the input; by default, if it is `ctx` or annotated as a context.
    Raises UserError if the signature is not supported.
    """

    def __init__(self, function: Callable[..., Any], name: str, has_context: bool = False) -> None:
        self.name = name
        self._function = function
        declared = inspect.signature(function)
        parameters = list(declared.parameters.values())
        self.has_context = bool(parameters) and (has_context or self._is_context(parameters[0]))
        self._parameters = parameters[self.has_context :]
        self._signature = declared.replace(parameters=self._parameters)
        for each in self._parameters:
            if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
                raise UserError(f"{name} has the parameter {each}, which is not supported: name each parameter")
        hints = {each.name: self._hint(each.annotation, f"parameter {each.name}") for each in self._parameters}
        result = self._hint(declared.return_annotation, "the result")
        self.result = Codec(result)
        self.input = Codec(self._struct(hints) if len(hints) > 1 else next(iter(hints.values()), Any))
        shown = (
            f"{each.name}: {type_name(hints[each.name])}"
            + ("" if each.default is each.empty else f" = {each.default!r}")
            for each in self._parameters
        )
        self.text = f"({', '.join(shown)}) -> {type_name(result)}"

    def _is_context(self, first: inspect.Parameter) -> bool:
        kind = first.annotation
        if isinstance(kind, str):
            return first.name == "ctx" or kind.removeprefix("dida.") in ("Context", "AsyncContext")
        return first.name == "ctx" or (isinstance(kind, type) and issubclass(kind, BaseContext))

    def _hint(self, annotation: Any, what: str) -> Any:
        if annotation is inspect.Parameter.empty:
            return Any
        try:
            holder = SimpleNamespace(__annotations__={"": annotation})
            hint = get_type_hints(holder, inspect.unwrap(self._function).__globals__, include_extras=True)[""]
            Codec(hint)
        except (TypeError, NameError, AttributeError, SyntaxError) as problem:
            raise UserError(f"unsupported annotation of {what} of {self.name}: {problem}") from None
        return hint

    def _struct(self, hints: Mapping[str, Any]) -> type:
        def field(each: inspect.Parameter) -> tuple[str, Any, Any]:
            plain = isinstance(each.default, str | int | float | None)  # these show in the schema
            default = each.default if plain else msgspec.field(default_factory=lambda: each.default)
            return each.name, hints[each.name], msgspec.NODEFAULT if each.default is each.empty else default

        return msgspec.defstruct(
            self.name, list(map(field, self._parameters)), kw_only=True, forbid_unknown_fields=True
        )

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the input for a call. Raises InvalidValue if the arguments do not fit."""
        bound = self._bind(args, kwargs)
        if len(self._parameters) > 1:
            return self.input.encode(bound, f"arguments of {self.name}")
        for only in self._parameters:
            return self.input.encode(bound.get(only.name, only.default), f"argument {only.name} of {self.name}")
        return ""

    def _bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        try:
            return self._signature.bind(*args, **kwargs).arguments
        except TypeError as problem:
            raise InvalidValue(f"invalid arguments for {self.name}{self.text}: {problem}") from None

    def call(self, text: str, *context: object) -> Any:
        """Call the function with the arguments in an input. Raises InvalidValue if they do not fit."""
        parameters = self._parameters
        if not parameters:
            return self._function(*context)
        if len(parameters) > 1:
            if text.startswith("["):
                text = to_json(self._bind(codec(list).decode(text, "input"), {}), "input")
            values = msgspec.structs.astuple(self.input.decode(text or "{}", "input"))
        elif not text and parameters[0].default is not parameters[0].empty and self.input.schema != {"type": "string"}:
            return self._function(*context)
        else:
            values = (self.input.decode(text, f"input for {parameters[0].name}"),)
        if parameters[-1].kind is not inspect.Parameter.KEYWORD_ONLY:
            return self._function(*context, *values)
        named = {
            each.name: value for each, value in zip(parameters, values, strict=True) if each.kind is each.KEYWORD_ONLY
        }
        return self._function(*context, *values[: -len(named)], **named)
