"""The operators folders that tests load by themselves, with the context variables that their imports have set."""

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
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.code.packages import PREFIX
from dida.worker.runner.imports import ImportContext
from dida.worker.runner.policy import Hooks


@cache
def _imports(path: str) -> ImportContext:
    return ImportContext()


@lru_cache(maxsize=8)
def _outlined(folder: str, path: str) -> OperatorFolder:
    """Keep a folder, so that only changed files are parsed again. `path` tells relative names apart."""
    return OperatorFolder(folder)


@define
class ImportedFiles:
    """The files of a folder that the test has imported itself."""

    folder: str
    _searched: tuple[str, dict[str, ModuleType]] = field(default=("", {}), init=False)
    _found: list[ModuleType] = field(factory=list, init=False)

    def modules(self) -> list[ModuleType]:
        """Return their modules. A run asks dozens of times, so the search is repeated only after an import."""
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
    """Return the same for all clients, since a search looks at every module of the process."""
    return ImportedFiles(folder)


def find_in_folder(folder: str, name: str) -> Target:
    """Return the operator of that name. Raises DidaError."""
    path = os.path.abspath(folder)
    return _imports(path).run(lambda: _outlined(folder, path).find(name))


def hooks_of_folder(folder: str) -> Hooks:
    """Return the hooks that add what the imports have set to the test's own context, from which an attempt starts."""
    variables = _imports(os.path.abspath(folder)).copy()

    def restore() -> Iterator[None]:
        for variable, value in variables.items():
            variable.set(value)
        separate_decimal_context()
        yield

    return Hooks((Middleware(restore),)) if variables else Hooks()
