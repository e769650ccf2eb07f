"""Loads operators from a folder in tests, and preserves the context variables that importing them sets."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from functools import cache, lru_cache
from types import ModuleType

from attrs import define, field

from dida.functions.definition import Target
from dida.functions.link import separate_decimal_context
from dida.functions.middleware import Middleware
from dida.worker.runner.code.loading import FolderMissing, OperatorFolder
from dida.worker.runner.code.packages import PREFIX
from dida.worker.runner.imports import ImportContext
from dida.worker.runner.policy import Hooks


@cache
def _imports(path: str) -> ImportContext:
    return ImportContext()


@lru_cache(maxsize=8)
def _cached_folder(folder: str, path: str) -> OperatorFolder:
    """Return a cached `OperatorFolder`, so that only changed files are parsed again.

    `path` is the absolute path, which tells equal relative names apart.
    """
    return OperatorFolder(folder)


@define
class ImportedFiles:
    """Finds the modules in a folder that the test itself has imported."""

    folder: str
    _searched: tuple[str, dict[str, ModuleType]] = field(default=("", {}), init=False)
    _found: list[ModuleType] = field(factory=list, init=False)

    def modules(self) -> list[ModuleType]:
        """Return the folder's modules that the test has imported. The result is cached until `sys.modules` changes."""
        within = os.path.join(os.path.abspath(self.folder), "")
        if self._searched != (within, sys.modules):
            modules = sys.modules.copy()
            self._found = [
                module
                for name, module in modules.items()
                if str(getattr(module, "__dict__", {}).get("__file__")).startswith(within)
                and not name.startswith(PREFIX)
            ]
            self._searched = within, modules
        return self._found


@lru_cache(maxsize=8)
def imported_files(folder: str) -> ImportedFiles:
    """Return a folder's `ImportedFiles`. All clients share it, since a search scans every loaded module."""
    return ImportedFiles(folder)


def find_in_folder(folder: str, name: str) -> Target:
    """Return the operator of that name. Raises DidaError."""
    path = os.path.abspath(folder)
    if not os.path.exists(path):
        raise FolderMissing(f"cannot find {name} without an [app] in dida.toml or the folder {folder}: run dida init")
    return _imports(path).run(lambda: _cached_folder(folder, path).find(name))


def hooks_of_folder(folder: str) -> Hooks:
    """Return hooks that restore the context variables which were set while importing the folder's modules.

    Each attempt at a step gets these variables in addition to the test's own context.
    """
    variables = _imports(os.path.abspath(folder)).copy()

    def restore() -> Iterator[None]:
        for variable, value in variables.items():
            variable.set(value)
        separate_decimal_context()
        yield

    return Hooks((Middleware(restore),)) if variables else Hooks()
