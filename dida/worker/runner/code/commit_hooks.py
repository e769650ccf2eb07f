"""Finds tasks that are sent from Django's `on_commit` hooks, where a crash can lose them.

Their outbox rows are inserted only after the commit, so the outbox does not protect them.
"""

from __future__ import annotations

import ast
import os
from collections.abc import Collection, Iterable
from contextlib import suppress

from dida.worker.runner.code.loading import FolderMissing, OperatorFolder
from dida.worker.runner.code.sources import Unreadable

MAX_LISTED_LOCATIONS = 10
"""The maximum number of source locations that the warning lists."""


def commit_hook_warnings(directory: str, roots: Iterable[str], methods: Collection[str]) -> list[str]:
    """Return one warning for the `on_commit` hooks under the import `roots` that seem to send a task.

    `methods` are the names of the methods that send one. A hook's calls are not followed into other files.
    """
    found: set[tuple[str, int]] = set()
    for root in roots:
        folder = OperatorFolder(os.path.join(directory, root))
        with suppress(FolderMissing):  # a deployment has no empty directories
            folder.scan()
        for file in folder.files.values():
            if b"on_commit" in file.text.content:
                name = os.path.normpath(os.path.join(root, file.name))
                with suppress(Unreadable):
                    found.update((name, line) for line in sending_hooks(file.text.tree(), methods))
    if not found:
        return []
    places = ", ".join(f"{name} line {line}" for name, line in sorted(found)[:MAX_LISTED_LOCATIONS])
    if len(found) > MAX_LISTED_LOCATIONS:
        places += f" and {len(found) - MAX_LISTED_LOCATIONS} more"
    return [
        f"{places}: the outbox does not protect a task that is sent from on_commit, so a crash after the commit"
        " loses it: remove on_commit, and send the task inside the transaction"
    ]


def sending_hooks(tree: ast.Module, methods: Collection[str]) -> list[int]:
    """Return the lines of the hooks that send a task, either themselves or through a function of the same file."""
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    senders = [each for each in functions if any(_is_method(call.func, methods) for call in _calls_in(each))]
    names = {each.name for each in senders}

    def sends(hook: ast.expr) -> bool:
        match hook:
            case ast.Lambda():
                return any(sends(call.func) for call in _calls_in(hook))
            case ast.Call(args=[first, *_]) if _last_name(hook.func) == "partial":
                return sends(first)
            case ast.Name(id=name) | ast.Attribute(value=ast.Name(id="self"), attr=name) if name in names:
                return True
        return _is_method(hook, methods)

    lines = [each.lineno for each in senders if "on_commit" in map(_last_name, each.decorator_list)]
    for call in _calls_in(tree):
        arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
        if _last_name(call.func) == "on_commit" and any(map(sends, arguments)):
            lines.append(call.lineno)
    return sorted(lines)


def _calls_in(node: ast.AST) -> list[ast.Call]:
    return [each for each in ast.walk(node) if isinstance(each, ast.Call)]


def _is_method(node: ast.expr, methods: Collection[str]) -> bool:
    return isinstance(node, ast.Attribute) and node.attr in methods


def _last_name(node: ast.expr) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""
