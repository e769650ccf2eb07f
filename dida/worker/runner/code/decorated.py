"""Finds the tasks, operators and flows in a file's syntax tree, without executing it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping

from dida.protocols.wire.specs import TaskSpec

DECORATORS = ("dida.task", "dida.operator", "dida.flow")

_DECORATED_FUNCTION = re.compile(
    r"^@(?:dida\.)?(?:task|operator|flow)\b.*?^(?:async )?def (\w+)", re.MULTILINE | re.DOTALL
)

Function = ast.FunctionDef | ast.AsyncFunctionDef


def roughly(text: str) -> Iterator[str]:
    """Yield the names of the functions that seem to have a DIDA decorator.

    This uses a regex, so syntax errors do not matter. It misses decorators that are indented or renamed.
    """
    return (match[1] for match in _DECORATED_FUNCTION.finditer(text))


def constants_in(body: Iterable[ast.stmt]) -> dict[str, ast.expr]:
    """Return what a module assigns to each name."""
    return {ast.unparse(each.targets[0]): each.value for each in body if isinstance(each, ast.Assign)}


_LOCAL_OPTIONS = {"name", "atomic", "inline", "timeout", "retries", "retry_on", "expected", "backoff", "max_backoff"}
"""The decorator options for which a file need not be imported before a run starts.

If any other option cannot be read from the source, a durable run waits until a worker has imported the file.
"""
_NEEDS_IMPORT_KEY = "?"


def options_of(
    function: Function, imported: Mapping[str, tuple[int, str, str]], constants: Mapping[str, ast.expr]
) -> dict[str, str] | None:
    """Return the options of a function's DIDA decorator, or None if it has no such decorator.

    Only options whose values are string constants are included. The key "@" holds the decorator's name. The key
    `_NEEDS_IMPORT_KEY` is present if the file must be imported to learn the task's full spec.
    """
    for decorator in function.decorator_list:
        head, _, rest = _name_of(decorator).partition(".")
        _, module, name = imported.get(head, (0, head, ""))
        if (full := ".".join(filter(None, (module, name, rest)))) in DECORATORS:
            given = ((k.arg, constants.get(ast.unparse(k.value), k.value)) for k in getattr(decorator, "keywords", ()))
            texts = {key: v.value for key, v in given if isinstance(v, ast.Constant) and isinstance(v.value, str)}
            unread = _options_needing_import(getattr(decorator, "keywords", ())) - _options_known_from_source(
                function, texts
            )
            is_sql_step = any(_name_of(each).endswith("transaction") for each in function.decorator_list)
            return texts | {"@": full} | ({_NEEDS_IMPORT_KEY: "yes"} if unread or is_sql_step else {})
    return None


def _name_of(decorator: ast.expr) -> str:
    return ast.unparse(decorator.func if isinstance(decorator, ast.Call) else decorator)


def _options_needing_import(keywords: Iterable[ast.keyword]) -> set[str | None]:
    """Return the names of the options that are not in `_LOCAL_OPTIONS`, or whose value is zero or negative."""
    return {k.arg for k in keywords if k.arg not in _LOCAL_OPTIONS or re.fullmatch(r"0|0\.0|-.*", ast.unparse(k.value))}


def _options_known_from_source(function: Function, texts: Mapping[str, str]) -> set[str]:
    """Return the names of the decorator's options, such as `on`, that can be used without importing the file.

    Only options that say where the task runs qualify. Combinations that may be invalid are left out, so that the import
    checks them.
    """
    if isinstance(function, ast.AsyncFunctionDef):
        return {"on", "loop"}.intersection(texts)
    return {"on", "engine" if "engine" in texts else "isolation"}.intersection(texts)


def spec_in(options: Mapping[str, str]) -> TaskSpec:
    """Build a `TaskSpec` from the result of `options_of`.

    The spec is marked incomplete if importing the file could reveal more options.
    """
    return TaskSpec(
        is_complete=_NEEDS_IMPORT_KEY not in options,
        is_flow=options["@"] == "dida.flow",
        is_pooled=options.get("isolation") == "pool",
        label=options.get("on", ""),
        engine=options.get("engine", ""),
    )
