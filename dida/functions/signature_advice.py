"""Error messages and checks for function signatures and calls that DIDA cannot send."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dida.errors import InvalidValue

DECORATOR_ARGUMENT_ADVICE = (
    "if a decorator supplies that argument, give the parameter a default, and pass it by keyword"
)
USE_WRAPS = "name each parameter, or add @functools.wraps if this is a decorator's wrapper"


def annotation_problem(problem: Exception) -> str:
    """Return why an annotation cannot be used."""
    if isinstance(problem, NameError) or isinstance(problem.__context__, NameError):
        return f"{problem}: DIDA reads hints at run time, so import it at the top of its module, outside TYPE_CHECKING"
    return str(problem)


def check_not_method_call(
    function: Callable[..., Any], signature: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Raise InvalidValue for `instance.method.enqueue(...)`, whose first argument would take the place of `self`."""
    owner = function.__qualname__.rpartition(".")[0]
    first = next(iter(signature.parameters.values()))
    if not owner or owner.endswith("<locals>") or first.annotation is not first.empty:
        return
    if args and (args[0] is None or any(kind.__qualname__ == owner for kind in type(args[0]).__mro__)):
        return  # it was called through its class
    if not args and first.default is not first.empty:
        return  # no argument takes its place
    declared = _as_declared(function)
    if isinstance(declared, staticmethod) or (first.name == "cls" and not isinstance(declared, classmethod)):
        return

    try:
        signature.bind(None, *args, **kwargs)
    except TypeError:
        return
    raise InvalidValue(
        f"{function.__qualname__} is a method, and its {first.name} is not sent: make it a function or a static method"
    )


def _as_declared(function: Callable[..., Any]) -> object:
    """Look a function up by its qualified name, and return the raw attribute, such as a `staticmethod` object.

    Return None if the lookup fails, as it does for a method of a local class.
    """
    found: object = sys.modules.get(function.__module__)
    for name in function.__qualname__.split("."):
        found = inspect.getattr_static(found, name, None)
    return found
