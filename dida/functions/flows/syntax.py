"""Parses a flow's source, and follows a call to the expression that receives it."""

from __future__ import annotations

import ast
import linecache
import textwrap
from collections.abc import Iterable
from itertools import pairwise
from threading import Lock
from typing import TypeGuard

AST_LOCK = Lock()
"""A lock for threads that parse or compile a syntax tree, so that they take turns.

Python 3.11 shares one recursion counter among threads, and raises SystemError on a mismatch
(https://github.com/python/cpython/issues/106905).
"""


def parse(lines: Iterable[str]) -> ast.Module:
    """Return the syntax tree of source lines, which is empty if they cannot be parsed."""
    try:
        with AST_LOCK:
            return ast.parse(textwrap.dedent("".join(lines)))
    except (SyntaxError, SystemError):  # SystemError: other libraries parse without the lock
        return ast.Module([], [])


def collection_of(value: ast.AST, parents: dict[ast.AST, ast.AST]) -> ast.AST:
    """Return the outermost list, comprehension or similar expression that merely holds `value`, or else `value`."""
    match parent := parents[value]:
        case ast.List() | ast.Tuple() | ast.Set() | ast.Dict() | ast.IfExp() | ast.Starred():
            return collection_of(parent, parents)
        case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
            return collection_of(parent, parents)
        case ast.Call(func=ast.Name(id="list" | "tuple" | "set")):
            return collection_of(parent, parents)
    return value


def is_gathered(file: str, line: int, method: str) -> bool:
    """Return True if the calls of a method on this line go straight to `flow.gather` or `flow.first`.

    Only an exception in the other arguments can then keep them from being awaited.
    """
    tree = parse(linecache.getlines(file))
    parents = {child: parent for parent in ast.walk(tree) for child in ast.iter_child_nodes(parent)}
    calls = [node for node in parents if _is_call_of(node, method) and node.func.end_lineno == line]
    return bool(calls) and all(_goes_to_gather(call, parents) for call in calls)


def _is_call_of(node: ast.AST, *methods: str) -> TypeGuard[ast.Call]:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in methods


def _goes_to_gather(value: ast.AST, parents: dict[ast.AST, ast.AST]) -> bool:
    """Return True if a value is in the arguments of `gather` or `first`, directly or in the next statement."""
    match holder := parents[collection_of(value, parents)]:
        case ast.Assign(targets=[ast.Name(id=name)]):
            following = dict(pairwise(ast.iter_child_nodes(parents[holder]))).get(holder)
            if not isinstance(following, ast.Expr | ast.Assign | ast.Return):
                return False
            uses = (node for node in ast.walk(following) if isinstance(node, ast.Name) and node.id == name)
            return any(_is_call_of(parents[collection_of(use, parents)], "gather", "first") for use in uses)
    return _is_call_of(holder, "gather", "first")
