"""Finds a `@db.transaction` whose mark a decorator without `functools.wraps` has hidden from the operator."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType
from typing import Any

from dida.functions.sql_step import MARK


def refuse_hidden_mark(function: Any) -> None:
    """Raise TypeError if an unmarked function wraps a marked one, which would then run without a receipt."""
    outer = inspect.unwrap(function)
    passes_arguments_on = outer.__code__.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)
    for inner in _wrapped_by(outer, set()):
        # An ordinary local function may well have a helper in its closure.
        if hasattr(inner, MARK) and (passes_arguments_on or "<" not in inner.__qualname__) and not _is_global(inner):
            raise TypeError(
                f"a decorator hides the @db.transaction of {inner.__name__}, so its SQL could commit twice:"
                f" add @functools.wraps to {outer.__qualname__}, or move that decorator below @db.transaction"
            )


def _wrapped_by(function: FunctionType, seen: set[FunctionType]) -> Iterator[FunctionType]:
    """Yield the functions in a closure, and in theirs. One that is called by its own name is a helper."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        value = None
        with suppress(ValueError):  # the variable has no value yet
            value = cell.cell_contents
        if type(value) is FunctionType and value not in seen and value.__name__ != name:
            seen.add(value)
            yield value
            if not hasattr(value, MARK):
                yield from _wrapped_by(value, seen)


def _is_global(function: FunctionType) -> bool:
    """Return True if its module still has the function, so that no further decorator has taken its place."""
    original = inspect.unwrap(function)
    found = getattr(original, "__globals__", {}).get(function.__name__)
    return found is function or found is original
