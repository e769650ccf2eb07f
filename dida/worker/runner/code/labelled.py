"""Finds the operators in the modules of `[app.labels]` by parsing, for processes that must not import them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from dida.protocols.wire.app import APP, App
from dida.protocols.wire.specs import TaskSpec
from dida.worker.runner.code.loading import BrokenFile
from dida.worker.runner.code.modules import is_imported
from dida.worker.runner.code.sources import Outline, Text


class Unimported(NamedTuple):
    """An operator or a flow that was found by parsing its file, without importing it."""

    path: str
    spec: TaskSpec


def label_of_module(app: App, name: str) -> str:
    """Return the label that `[app.labels]` assigns to a module or to a package that contains it, or ""."""
    return next((label for label, tops in app.labels.items() for it in tops if f"{name}.".startswith(f"{it}.")), "")


def scan(app: App, label: str, roots: Sequence[str]) -> Iterator[tuple[str, Unimported]]:
    """Yield the operators in the modules of a label, with their names. Raises BrokenFile."""
    for module in app.labels[label]:
        paths = [path for root in roots for path in _files(os.path.join(root, *module.split(".")))]
        if not paths:
            raise BrokenFile(f"{APP} labels: there is no module {module} in the import roots ({', '.join(app.path)})")
        for path in paths:
            try:
                outline = Outline(path, Text.read(path, (), False))
            except OSError as problem:
                raise BrokenFile(f"cannot read {path}: {problem.strerror}") from None
            if outline.problem:
                raise BrokenFile(f"{path} {outline.problem}")
            found = (
                (name, it) for name, it in outline.classes.items() if it.processes and (it.lines or name[0] != "_")
            )
            yield from ((name, Unimported(path, replace(it.spec, label=label))) for name, it in found)


def _files(stem: str) -> Iterator[str]:
    if os.path.isfile(f"{stem}.py"):
        yield f"{stem}.py"
    for directory, below, names in os.walk(stem):
        below[:] = sorted(filter(is_imported, below))
        yield from (os.path.join(directory, it) for it in sorted(names) if it.endswith(".py") and is_imported(it[:-3]))
