"""Finds the tasks, operators and flows in a file's syntax tree, without executing it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping

DECORATORS = ("dida.task", "dida.operator", "dida.flow")

_ROUGHLY = re.compile(r"^@(?:dida\.)?(?:task|operator|flow)\b.*?^(?:async )?def (\w+)", re.MULTILINE | re.DOTALL)

Function = ast.FunctionDef | ast.AsyncFunctionDef


def roughly(text: str) -> Iterator[str]:
    """Yield the names of the decorated functions in a file that may not parse."""
    return (match[1] for match in _ROUGHLY.finditer(text))


def constants_in(body: Iterable[ast.stmt]) -> dict[str, ast.expr]:
    """Return what a module assigns to each name."""
    return {ast.unparse(each.targets[0]): each.value for each in body if isinstance(each, ast.Assign)}


def options_of(
    function: Function, imported: Mapping[str, tuple[int, str, str]], constants: Mapping[str, ast.expr]
) -> dict[str, str] | None:
    """Return the decorator's name, as "@", and its options that are constant strings; None without a decorator."""
    for decorator in function.decorator_list:
        head, _, rest = ast.unparse(decorator.func if isinstance(decorator, ast.Call) else decorator).partition(".")
        _, module, name = imported.get(head, (0, head, ""))
        if (full := ".".join(filter(None, (module, name, rest)))) in DECORATORS:
            given = ((k.arg, constants.get(ast.unparse(k.value), k.value)) for k in getattr(decorator, "keywords", ()))
            texts = {key: v.value for key, v in given if isinstance(v, ast.Constant) and isinstance(v.value, str)}
            return texts | {"@": full}
    return None
