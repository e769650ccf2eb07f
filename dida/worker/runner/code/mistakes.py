"""Static checks for flow code that is legal but almost certainly a mistake."""

from __future__ import annotations

import ast
from collections.abc import Iterator

from dida.functions.flows.awaits import discarded_calls, never_awaited, unawaited_calls
from dida.worker.runner.code.decorated import Function
from dida.worker.runner.code.names import Names, dotted
from dida.worker.runner.code.sources import Outline


def mistakes_in(file: Outline, names: Names) -> Iterator[str]:
    """Yield a warning, with file and line, for each mistake in the file's flows."""
    for flow, node in _flows_in(file):
        yield from (never_awaited(file.name, line, flow, method) for line, method in unawaited_calls(node))
        for line in discarded_calls(node):
            yield (
                f"{file.name} line {line}: the flow {flow} discards calls, which never start:"
                " await each one, or await flow.gather(...)"
            )


def direct_calls_in(file: Outline, names: Names) -> Iterator[str]:
    """Yield a message, with file and line, for each operator that one of the file's flows calls directly."""
    for flow, node in _flows_in(file):
        for where, call, kind in _direct_calls(node, file, names, {node}):
            operator = ast.unparse(call.func)
            yield (
                f"{where.name} line {call.lineno}: the flow {flow} calls the {kind} {operator} directly, so it"
                f" runs again at every replay: write await flow.call({operator}, ...)"
            )


def _flows_in(file: Outline) -> Iterator[tuple[str, Function]]:
    return ((it.get("name", node.name), node) for node, it in file.decorated.items() if it["@"] == "dida.flow")


def _direct_calls(
    function: Function, file: Outline, names: Names, seen: set[Function]
) -> Iterator[tuple[Outline, ast.Call, str]]:
    """Yield (file, call, kind) for each direct call of a task or an operator in a function.

    The undecorated helper functions that it calls are searched too.
    """
    local = _local_names(function)
    for call in (node for statement in function.body for node in ast.walk(statement) if isinstance(node, ast.Call)):
        if local.intersection(dotted(call.func)[:1]):
            continue
        for meaning in names.meanings(call.func, file):
            if not (isinstance(meaning, tuple) and isinstance(callee := meaning[1], Function)):
                continue
            options = meaning[0].decorated.get(callee)
            if options and options["@"] != "dida.flow":
                yield file, call, options["@"].removeprefix("dida.")
            elif not options and callee not in seen:
                seen.add(callee)
                yield from _direct_calls(callee, meaning[0], names, seen)


def _local_names(function: Function) -> set[str]:
    """Return the names that the function, or one inside it, binds other than by an import."""
    found = set()
    for node in ast.walk(function):
        match node:
            case ast.arg(arg=name) | ast.Name(id=name, ctx=ast.Store()):
                found.add(name)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() if node is not function:
                found.add(node.name)
    return found
