"""Warns about mutable values in an application's context variables. Steps copy the context, but share the values."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextvars import ContextVar, copy_context
from dataclasses import fields
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from inspect import getattr_static
from logging import Logger
from numbers import Number
from pathlib import PurePath
from re import Pattern
from types import FunctionType, ModuleType, NoneType
from typing import Any
from uuid import UUID

from dida.worker.runner.code.roots import is_own_file

_VALUES = (NoneType, str, bytes, Number, Enum, UUID, PurePath, Pattern, range, date, time, timedelta, tzinfo)
_ALWAYS_SHARED = (type, FunctionType, ModuleType, Logger)


def shared_variable_warnings(roots: Sequence[str]) -> list[str]:
    """Return a warning for each of the application's context variables that now holds a mutable value.

    Only variables that are defined under the import `roots` are checked.
    """
    suspects = {variable: value for variable, value in copy_context().items() if not _is_safe_to_share(value)}
    if not suspects:
        return []
    own: set[ContextVar[Any]] = set()
    of_libraries: set[ContextVar[Any]] = set()
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            members = object.__getattribute__(module, "__dict__")  # vars() would load a lazy module
            is_own = is_own_file(str(members.get("__file__")), roots)
            (own if is_own else of_libraries).update(_variables_in(members))
    return sorted(
        f"setup or an import leaves a {type(value).__name__} in the context variable {variable.name!r}, so all steps"
        " and their threads share it: reset the variable afterwards, or set it in middleware"
        for variable, value in suspects.items()
        if variable in own - of_libraries
    )


def _variables_in(members: dict[str, Any]) -> Iterator[ContextVar[Any]]:
    """Yield the context variables among a module's members and the attributes of its classes."""
    for member in list(members.values()):
        values = list(vars(member).values()) if issubclass(type(member), type) else [member]
        yield from (value for value in values if type(value) is ContextVar)


def _is_safe_to_share(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, tuple | frozenset):
        return all(map(_is_safe_to_share, value))
    if getattr(getattr_static(kind, "__dataclass_params__", None), "frozen", False):
        return all(_is_safe_to_share(getattr(value, field.name, None)) for field in fields(value))
    return kind is object or issubclass(kind, (*_VALUES, *_ALWAYS_SHARED))
