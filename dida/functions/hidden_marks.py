"""Detects a decorator without `functools.wraps` that hides a function's `@db.transaction` marker.

Without the marker, the function's SQL could commit twice. Most wrappers hold a reference to the function, and are
refused when the operator is defined. Others are detected when a step calls the function, if its name then refers to a
task that is not an SQL step.
"""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterator
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

from dida.base.adapters import ADAPTERS
from dida.errors import NonRetryable
from dida.functions.sql_step import MARK

HIDDEN_MARKER_ERROR = (
    "a decorator hides the @db.transaction of {}, so its SQL could commit twice:"
    " add @functools.wraps to {}, or move that decorator below @db.transaction"
)
MAX_CALLABLES = 100
"""The most callables that are searched for a hidden `@db.transaction` in one operator."""


def mark_of(function: Any) -> Any:
    """Return the `@db.transaction` marker of a function or of one in its `__wrapped__` chain, or None."""
    return getattr(inspect.unwrap(function, stop=lambda each: hasattr(each, MARK)), MARK, None)


def refuse_hidden_mark(function: Any) -> None:
    """Raise TypeError if a function without the `@db.transaction` marker seems to wrap a function that has it.

    The wrapped function would not record its commit in the database, so a retry could commit its SQL twice. The check
    searches the function's closure and defaults, so it can miss a wrapper.
    """
    outer = inspect.unwrap(function)
    held = _callables_in(outer)
    for inner in filter(_is_marked, held):
        bound = _bound_to_name_of(inner)
        is_helper = any(bound is each for each in (*held, inspect.unwrap(inner)))
        # An ordinary local function may well have a local helper in its closure.
        if not is_helper and ("<" not in inner.__qualname__ or _looks_like_wrapper(outer, inner)):
            raise TypeError(HIDDEN_MARKER_ERROR.format(inner.__name__, outer.__code__.co_qualname))


def refuse_unmarked_task(function: Any) -> None:
    """Raise NonRetryable if the function's name refers to a task that has lost its `@db.transaction` marker.

    A decorator has then hidden the marker. Such a task runs as an ordinary step, without protection against committing
    twice.
    """
    bound = _bound_to_name_of(function)
    if (definition := getattr(bound, "__dida__", None)) is not None:
        is_hidden = definition.sql is None
    else:  # a Django task does not know its definition
        outer = getattr(bound, "func", None) if _is_task(bound) else None
        is_hidden = inspect.isfunction(outer) and mark_of(outer) is None
    if is_hidden:
        raise NonRetryable(HIDDEN_MARKER_ERROR.format(function.__name__, "its wrapper"))


def _looks_like_wrapper(outer: FunctionType, inner: FunctionType) -> bool:
    code = outer.__code__
    has_taken_its_name = outer.__name__ == inner.__name__ != code.co_name
    return has_taken_its_name or bool(code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS))


def _callables_in(function: FunctionType) -> list[Any]:
    """Return the callables that a function may wrap, found by a recursive search of its closure and defaults.

    Tasks, classes and helpers that are called by their own name are left out. The search stops at `MAX_CALLABLES`, and
    runs none of their code.
    """
    found: list[Any] = [function]
    for holder in found:
        for value in () if _is_marked(holder) else _held_by(holder):
            if len(found) < MAX_CALLABLES and _may_wrap(value) and not any(value is each for each in found):
                found.append(value)
    return found[1:]


def _held_by(holder: Any) -> Iterator[Any]:
    if type(holder) is FunctionType:
        yield from holder.__defaults__ or ()
        yield from (holder.__kwdefaults__ or {}).values()
        for name, cell in zip(holder.__code__.co_freevars, holder.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                value = cell.cell_contents
                if type(value) is not FunctionType or value.__name__ != name:  # a helper is called by its own name
                    yield value
    elif type(holder) is MethodType:
        yield holder.__self__
    else:
        for value in gc.get_referents(holder):  # vars() would evaluate a lazy proxy
            yield from list(value.values()) if type(value) is dict else [value]


def _may_wrap(value: Any) -> bool:
    """Return True if a value is a callable that could be, or wrap, a `@db.transaction` function.

    Tasks and operators are excluded, since a function that refers to a task is its caller and not its wrapper.
    """
    kind = type(value)
    if kind is FunctionType:
        return not hasattr(value, "__dida__")
    if not callable(value) or issubclass(kind, type | BuiltinFunctionType):
        return False
    return not (_is_task(kind) or hasattr(kind, "_get_current_object"))  # @shared_task returns such a proxy


def _is_task(value: Any) -> bool:
    return any(adapter.is_task(value) for adapter in ADAPTERS)


def _is_marked(value: Any) -> bool:
    return type(value) is FunctionType and hasattr(value, MARK)


def _bound_to_name_of(function: Any) -> Any:
    """Return the object that a function's qualified name now refers to in its module, or None for a local function."""
    name, *members = function.__qualname__.split(".")
    found = getattr(inspect.unwrap(function), "__globals__", {}).get(name)
    for member in members:  # isinstance would evaluate a lazy proxy
        found = getattr(found, member, None) if issubclass(type(found), type) else None
    return found
