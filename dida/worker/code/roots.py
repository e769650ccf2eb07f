"""Puts an application's import roots on `sys.path`, so that no other copy of its code, and no stale bytecode, wins."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from dida.wire.app import App

CLOCK_TICK = 2.0
"""Seconds within which a file's time may not tell two saves apart. Python's bytecode has whole seconds."""


def add_roots(directory: str, app: App) -> None:
    """Make the application importable in this process."""
    roots = [os.path.normpath(os.path.join(directory, root)) for root in app.path]
    sys.path[:] = [*roots, *(each for each in sys.path if each not in roots)]
    named = (*app.modules, app.django, app.setup.partition(":")[0])
    sys.meta_path.insert(0, _Finder(roots, {name.partition(".")[0] for name in named}))


def is_own_file(path: str, roots: Iterable[str]) -> bool:
    """Return True for a file under one of the roots that does not belong to an installed package."""
    inside = (path.removeprefix(root) for root in roots if path.startswith(os.path.join(root, "")))
    return any(f"{os.sep}site-packages{os.sep}" not in rest for rest in inside)


class _Finder(MetaPathFinder):
    """Finds the modules under the roots. `named` are the top-level packages that the settings name.

    Those come from the roots alone, if they are there. Python would prefer any installed package to a directory
    without an `__init__.py`, or merge it with the directory of another version.
    """

    def __init__(self, roots: Sequence[str], named: set[str]) -> None:
        self._roots = roots
        self._named = named - sys.stdlib_module_names

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in sys.stdlib_module_names or not (
            path is None or any(is_own_file(it, self._roots) for it in path)
        ):
            return None
        spec = PathFinder.find_spec(fullname, self._roots if path is None else path)
        if spec is None or (spec.origin is None and fullname not in self._named):
            return None
        if spec.origin is None:  # its own list, which Python does not extend from `sys.path` later
            spec.submodule_search_locations = [it for root in self._roots if os.path.isdir(it := f"{root}/{fullname}")]
        elif type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(fullname, spec.origin)
        return spec


class _Loader(SourceFileLoader):
    """Ignores bytecode that is not clearly newer than its source."""

    def get_data(self, path: str) -> bytes:
        if path.endswith(".pyc") and os.stat(path).st_mtime < os.stat(self.path).st_ctime + CLOCK_TICK:
            raise OSError(f"{path} may be stale")
        return super().get_data(path)
