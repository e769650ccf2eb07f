"""Imports operator files as `dida.worker.loaded.FOLDER.MODULE`, where FOLDER is the folder's escaped path.

The files of a folder form a package: they import each other, relatively and absolutely, but not the modules of another
folder. The module name contains all that an import needs. So a child process of an operator (`multiprocessing`) also
finds its module by name, and pickles work.

An absolute import means a module of the folder unless Python or an installed package has one of that name: a neighbour
called `json.py` hides nothing, and is imported by `from . import json`. Files outside the folder, also through a link,
are never loaded. No bytecode is written or read: every change is seen, however soon it comes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType

from dida.functions.definition import Definition
from dida.worker.runner.code.sources import Parts, Stamp, Text, Unreadable, compiled, neighbourly, stamp_of

ROOT = "dida.worker.loaded"
PREFIX = ROOT + "."


def name_of(folder: str, module: Parts = ()) -> str:
    """Return the name under which a module of the folder is imported; the folder's path is absolute."""
    return PREFIX + ".".join(part.replace("%", "%25").replace(".", "%2E") for part in (folder, *module))


def forget_stale(folder: str) -> None:
    """Remove the folder's outdated modules from `sys.modules`, so that the next import reloads them.

    A module is outdated if its file has changed, or a file that it imports. It is also outdated if the folder has
    gained a module that it may import. Code that already holds the old module keeps using it.

    A module that another thread is importing stays until the next call, because removing it would make that import
    fail.
    """
    prefix = name_of(folder) + "."
    modules = [(name, module) for name, module in sys.modules.copy().items() if name.startswith(prefix)]
    for name, module in [(name, module) for name, module in modules if _is_stale(module)]:
        if sys.modules.get(name) is module:  # else another thread imports it anew
            sys.modules.pop(name, None)
            package, _, last = name.rpartition(".")
            vars(sys.modules.get(package, ModuleType(""))).pop(last, None)


def _is_stale(module: ModuleType) -> bool:
    loader = loader_of(module)
    if loader is None or getattr(module.__spec__, "_initializing", False):
        return False
    return not (loader.is_fresh() and loader.lacks_none())


def loader_of(module: ModuleType | None) -> Loader | None:
    """Return the loader of a module, if it is an operator file."""
    loader = getattr(getattr(module, "__spec__", None), "loader", None)
    return loader if isinstance(loader, Loader) else None


def is_current(loader: Loader) -> bool:
    """Return True if the module that this loader has loaded is still the one in `sys.modules`."""
    return loader_of(sys.modules.get(loader.name)) is loader


class Loader(SourceFileLoader):
    """Loads one operator file, and records which of the folder's modules it may import."""

    def __init__(self, name: str, path: str, folder: str, module: Parts, package: bool) -> None:
        super().__init__(name, path)
        self.module = module
        self.stamp: Stamp = ()
        self.definitions: dict[str, Definition] = {}
        """The module's decorated functions, by operator name."""
        self.indexed_names = 0
        """How many names the module had when `definitions` was built."""
        self._folder = folder
        self._package = package
        self._needs: frozenset[str] = frozenset()
        """The names of the folder's modules that this file may import."""
        self._lacks: frozenset[Parts] = frozenset()
        """The modules that this file may import and that the folder did not have at load time."""

    def get_code(self, fullname: str) -> CodeType:
        """Read the file and return its code. Raises SyntaxError."""
        text = Text.read(self.path, self.module, self._package)
        self.stamp = text.stamp
        try:
            tree, needs, elsewhere = neighbourly(text, text.tree(), self._owns)
        except Unreadable as problem:
            raise SyntaxError(str(problem), (self.path, None, None, None)) from None
        parents = (text.module[:end] for end in range(1, len(text.module)))
        self._needs = frozenset(name_of(self._folder, each) for each in (*needs, *parents))
        wanted = needs | {(top,) for top in elsewhere}
        self._lacks = frozenset(each for each in wanted if not _has(self._folder, each))
        return compiled(tree, self.path)

    def is_fresh(self, seen: set[str] | None = None) -> bool:
        """Return True if the file is unchanged since it was loaded.

        The folder's files that it imports, directly or indirectly, must be unchanged too.
        """
        try:
            if stamp_of(os.stat(self.path)) != self.stamp:
                return False
        except OSError:
            return False
        if not self._needs:
            return True
        seen = seen if seen is not None else {self.name}
        for name in self._needs - seen:
            seen.add(name)
            loader = loader_of(sys.modules.get(name))
            if loader is not None and loader.stamp and not loader.is_fresh(seen):
                return False
        return True

    def lacks_none(self) -> bool:
        """Return True unless the folder has gained a module that this file may import, since the file was loaded."""
        return not any(_has(self._folder, each) for each in self._lacks)

    def _owns(self, top: str) -> bool:
        return _has(self._folder, (top,)) and not _is_installed(top, self._folder)


class Finder(MetaPathFinder):
    """Finds the modules of operators folders by their names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(PREFIX):
            return None
        parts = [part.replace("%2E", ".").replace("%25", "%") for part in fullname.removeprefix(PREFIX).split(".")]
        folder, module = parts[0], tuple(parts[1:])
        base = os.path.join(folder, *module)
        for file, package in ((os.path.join(base, "__init__.py"), True), (base + ".py", False)) if module else ():
            if os.path.isfile(file):
                if not is_within(file, folder):
                    return None
                loader = Loader(fullname, file, folder, module, package)
                spec = ModuleSpec(fullname, loader, origin=file, is_package=package)
                spec.has_location = True
                if package:
                    spec.submodule_search_locations = [base]
                return spec
        if not os.path.isdir(base) or not is_within(base, folder):
            return None
        spec = ModuleSpec(fullname, None, is_package=True)
        spec.submodule_search_locations = [base]
        return spec


def is_within(path: str, folder: str) -> bool:
    """Return True if `path` is inside `folder`, after resolving symbolic links."""
    return (os.path.realpath(path) + os.sep).startswith(os.path.join(os.path.realpath(folder), ""))


def _has(folder: str, module: Parts) -> bool:
    base = os.path.join(folder, *module)
    return os.path.isfile(base + ".py") or os.path.isdir(base)


def _is_installed(top: str, folder: str) -> bool:
    """Return True if an installed package is named `top`.

    Namespace packages do not count, and neither do packages in the working directory or in `folder`.
    """
    if top == "dida":
        return True
    here = {"", os.curdir, os.path.realpath(folder)}
    with suppress(OSError):  # it may have been removed
        here.add(os.getcwd())
    spec = PathFinder.find_spec(top, [entry for entry in sys.path if entry not in here])
    return spec is not None and spec.origin is not None


sys.meta_path.insert(0, Finder())  # first: `__path__` of a package leads other finders to its files
