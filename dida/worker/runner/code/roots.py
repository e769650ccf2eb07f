"""Puts an application's import roots on `sys.path`, and keeps imports from using other copies or stale bytecode."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from dida.protocols.wire.app import App
from dida.worker.runner.code.loading import BrokenFile

MTIME_RESOLUTION_SECONDS = 2.0
"""The seconds within which two saves of a file may look the same by timestamp. Bytecode records only whole seconds."""


def add_roots(directory: str, app: App) -> None:
    """Make the application importable in this process, and in the Python programs that it starts. Raises BrokenFile."""
    roots = [os.path.normpath(os.path.join(directory, root)) for root in app.path]
    named = [name.partition(":")[0] for name in (*app.modules, *app.adapters().values(), app.setup) if name]
    for name in (each.partition(".")[0] for each in named):
        if name not in sys.modules or not (spec := PathFinder.find_spec(name, roots)) or not spec.origin:
            continue
        if os.path.realpath(getattr(sys.modules[name], "__file__", None) or "") != os.path.realpath(spec.origin):
            file = os.path.relpath(spec.origin, directory)
            raise BrokenFile(f"{file}: Python has already imported another module named {name}: rename yours")
    sys.path[:] = [*roots, *(each for each in sys.path if each not in roots)]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (*roots, os.environ.get("PYTHONPATH"))))
    sys.meta_path.insert(0, _Finder(roots, named))


def is_own_file(path: str, roots: Iterable[str]) -> bool:
    """Return True for a file under one of the roots that does not belong to an installed package."""
    inside = (path.removeprefix(root) for root in roots if path.startswith(os.path.join(root, "")))
    return any(f"{os.sep}site-packages{os.sep}" not in rest for rest in inside)


class _Finder(MetaPathFinder):
    """An import finder that prefers the modules under the application's import roots.

    It hides the submodules of the project's packages that exist only in another copy, such as an editable install. It
    hides such a top-level module only if the copy is within the working directory.

    `named` are the modules that the application's settings list. These win over an installed package even if their
    directory has no `__init__.py`.
    """

    def __init__(self, roots: Sequence[str], named: Sequence[str]) -> None:
        self._roots = roots
        self._real_roots = set(map(os.path.realpath, roots))
        self._named = {name.partition(".")[0] for name in named}
        self._marker_files = {file for name in named for root in roots for file in _first_file(root, name)}
        """Relative paths of files that identify the project: a directory that has one is a copy of an import root."""
        self._here = os.path.realpath(os.curdir) if os.path.exists(os.curdir) else ""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        own = self._roots if path is None else [each for each in path if is_own_file(each, self._roots)]
        if not own or fullname in sys.stdlib_module_names:
            return None
        spec = PathFinder.find_spec(fullname, own)
        if spec is None or (spec.origin is None and path is None and fullname not in self._named):
            return self._find_elsewhere(fullname, path, target)
        if spec.origin is None:  # its own list, which Python does not extend from `sys.path` later
            others = (each for each in (sys.path if path is None else path) if each not in own)
            theirs = (part for each in others for part in _parts_in(each, fullname))
            spec.submodule_search_locations = [
                *(spec.submodule_search_locations or ()),
                *(part for part in theirs if not self._is_copy(_root_of(part, fullname))),
            ]
        elif type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(fullname, spec.origin)
        return spec

    def _find_elsewhere(self, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
        later = (each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec"))
        spec = next(filter(None, (each.find_spec(name, path, target) for each in later)), None)
        if spec is not None and (place := next(iter(spec.submodule_search_locations or ()), spec.origin)):
            root = _root_of(place, name)
            # An unrelated library may have a `tasks.py`, too: only the worker's own directory counts at the top level.
            if self._is_copy(root) and (path or is_own_file(os.path.join(os.path.realpath(root), ""), [self._here])):
                raise ModuleNotFoundError(f"No module named {name!r}: it is only in another copy, {root}", name=name)
        return spec

    def _is_copy(self, root: str) -> bool:
        """Return True if the directory `root` is another copy of one of the import roots.

        site-packages never counts as a copy, because libraries share it.
        """
        if not os.path.isabs(root) or root.endswith("-packages"):
            return False
        has_marks = any(os.path.isfile(os.path.join(root, each)) for each in self._marker_files)
        return has_marks and os.path.realpath(root) not in self._real_roots


def _first_file(root: str, module: str) -> list[str]:
    """Return a module's file, or the first one of a package, relative to the root."""
    base = module.replace(".", os.sep)
    if os.path.isfile(os.path.join(root, f"{base}.py")):
        return [f"{base}.py"]
    for directory, _, names in os.walk(os.path.join(root, base)):
        if code := [name for name in names if name.endswith(".py")]:
            return [os.path.relpath(os.path.join(directory, min(code)), root)]
    return []


def _parts_in(entry: str, name: str) -> Iterable[str]:
    """Return the directories that one search path entry contributes to the namespace package `name`."""
    spec = PathFinder.find_spec(name, [entry])
    return (spec.submodule_search_locations or ()) if spec is not None and spec.origin is None else ()


def _root_of(place: str, name: str) -> str:
    """Return the import root of a module, given its file or the directory of its package."""
    for _ in name.split("."):
        place = os.path.dirname(place)
    return place


class _Loader(SourceFileLoader):
    """Ignores bytecode that is not clearly newer than its source."""

    def get_data(self, path: str) -> bytes:
        if path.endswith(".pyc") and os.stat(path).st_mtime < os.stat(self.path).st_ctime + MTIME_RESOLUTION_SECONDS:
            raise OSError(f"{path} may be stale")
        return super().get_data(path)
