"""Finds a forgotten `await` in a flow's source. Such a call never starts, and as a condition it is always true."""

from __future__ import annotations

import ast
import inspect
import os
import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

from dida.functions.flows.syntax import collection_of, parse

REFUSED_METHODS = ("call", "run", "map", "gather", "first", "sleep", "signal")
"""The methods of `Flow` for which a forgotten `await` is refused on loading. For others, open flows would be parked."""


def _tree_of(function: Callable[..., Any]) -> ast.AST:
    try:
        lines, first = inspect.getsourcelines(function)
    except (OSError, SyntaxError):
        return ast.Pass()
    return next(iter(ast.increment_lineno(parse(lines), first - 1).body), ast.Pass())


def discarded_helpers(function: Callable[..., Any]) -> list[str]:
    """Return a message for each statement of a flow that is just `name(...)`, where `name` is a coroutine function.

    Only global names and those of enclosing functions are checked.
    """
    function = inspect.unwrap(function)
    try:
        variables = inspect.getclosurevars(function)
    except ValueError:  # a variable of the enclosing function is not assigned yet
        return []
    known = {**variables.globals, **variables.nonlocals}
    found = []
    for node in ast.walk(_tree_of(function)):
        match node:
            case ast.Expr(ast.Call(ast.Name(name))) if inspect.iscoroutinefunction(known.get(name)):
                where = f"{os.path.basename(function.__code__.co_filename)} line {node.lineno}"
                found.append(f"{where} never awaits {name}(…), so it does nothing: put await before it")
    return found


def forgotten_await(function: Callable[..., Any], name: str) -> str:
    """Return a message about a `flow.call` or the like that is certainly never awaited, or an empty string."""
    calls, parents = _calls_in(_tree_of(function), REFUSED_METHODS)
    for call in calls:
        if all(_is_dropped(use, parents) for use in _uses(call, parents)):
            return f"line {call.lineno} of the flow {name} would do nothing: put await before the call"
    return ""


def unawaited_calls(tree: ast.AST) -> list[tuple[int, str]]:
    """Return the line and method of each call that is certainly never awaited, apart from the `REFUSED_METHODS`."""
    calls, parents = _calls_in(tree, _awaitable_methods().difference(REFUSED_METHODS))
    dropped = (call for call in calls if all(_is_dropped(use, parents) for use in _uses(call, parents)))
    return sorted((call.lineno, ast.unparse(call.func).rpartition(".")[2]) for call in dropped)


def unawaited_in(function: Callable[..., Any], name: str) -> list[str]:
    """Return a warning for each of a flow's `unawaited_calls`."""
    file = os.path.basename(inspect.unwrap(function).__code__.co_filename)
    return [never_awaited(file, line, name, method) for line, method in unawaited_calls(_tree_of(function))]


def never_awaited(file: str, line: int, flow: str, method: str) -> str:
    """Return the warning about one of the `unawaited_calls`."""
    return f"{file} line {line}: the flow {flow} never awaits {method}(…), so it does nothing: put await before it"


@cache
def _awaitable_methods() -> frozenset[str]:
    from dida.functions.flows.api import Flow  # it imports this module

    methods = vars(Flow).items()
    return frozenset(
        name for name, each in methods if name[0] != "_" and inspect.iscoroutinefunction(inspect.unwrap(each))
    )


def discarded_calls(tree: ast.AST) -> list[int]:
    """Return the lines where a flow builds a collection of calls, as in a comprehension, and evidently discards it."""
    calls, parents = _calls_in(tree, _awaitable_methods())
    collected = ((call, whole) for call in calls if (whole := collection_of(call, parents)) is not call)
    return sorted(
        {call.lineno for call, whole in collected if all(_is_dropped(use, parents) for use in _uses(whole, parents))}
    )


def _calls_in(tree: ast.AST, methods: Iterable[str]) -> tuple[list[ast.Call], dict[ast.AST, ast.AST]]:
    """Return the calls of these methods in a flow's definition, and the parent of each node."""
    parameters = [*tree.args.posonlyargs, *tree.args.args] if isinstance(tree, ast.AsyncFunctionDef) else []
    if not parameters:
        return [], {}
    awaited = re.compile(rf"{parameters[0].arg}(\.options\(.*\))?\.({'|'.join(methods)})")
    parents = {child: parent for parent in ast.walk(tree) for child in ast.iter_child_nodes(parent)}
    calls = [node for node in parents if isinstance(node, ast.Call) and awaited.fullmatch(ast.unparse(node.func))]
    return calls, parents


def _uses(call: ast.AST, parents: dict[ast.AST, ast.AST]) -> list[ast.AST]:
    """Return the nodes that read the plain variable to which a call is assigned, or else the call itself."""
    match parents[call]:
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            names = (node for node in parents if isinstance(node, ast.Name))
            return [node for node in names if node.id == name and isinstance(node.ctx, ast.Load)]
    return [call]


def _is_dropped(value: ast.AST, parents: dict[ast.AST, ast.AST]) -> bool:
    """Return True if a value is only tested, compared, formatted or discarded."""
    parent = parents[value]
    if isinstance(parent, ast.BoolOp):
        return _is_dropped(parent, parents)
    is_condition = getattr(parent, "test", None) is value
    return is_condition or isinstance(parent, ast.Expr | ast.UnaryOp | ast.Compare | ast.FormattedValue)
