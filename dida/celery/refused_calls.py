"""Finds the places where an application's source sends a remote command that DIDA refuses."""

from __future__ import annotations

import ast
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from dida.celery.commands import COUNTERPARTS, refusal


def refused_calls(packages: Collection[str]) -> Iterator[str]:
    """Yield a warning for each unsupported remote command that is found in the imported modules of `packages`.

    It looks for calls such as `app.control.shutdown()`, and skips `tests` packages. A warning names one such call.
    """
    places: dict[str, str] = {}
    for name, module in sorted(sys.modules.copy().items()):
        parts = name.split(".")
        if parts[0] not in packages or "tests" in parts:
            continue
        path = getattr(module, "__file__", None)
        with suppress(OSError, SyntaxError, ValueError):
            if isinstance(path, str) and path.endswith(".py") and b".control" in (source := Path(path).read_bytes()):
                for command, line in commands_in(ast.parse(source)):
                    places.setdefault(command, f"{name} line {line}")
    for command, place in places.items():
        if why := refusal(command):
            yield f"{place}: {why}"


def commands_in(tree: ast.Module) -> Iterator[tuple[str, int]]:
    """Yield the name and the line of each call that looks like one of the refused commands."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(ast.Attribute(attr="control"), "broadcast"), [ast.Constant(str(name)), *_]):
                pass
            case ast.Call(ast.Attribute(ast.Attribute(attr="control"), name)):
                pass
            case ast.Call(ast.Attribute(ast.Call(ast.Attribute(ast.Attribute(attr="control"), "inspect")), name)):
                pass
            case _:
                continue
        if name in COUNTERPARTS:
            yield name, node.lineno
