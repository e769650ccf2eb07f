"""Makes a deployed operators folder import its own modules, and not those of another copy of the folder.

The loader rewrites the import statements that name a sibling module. But `from app.cfg import PRICE`, where `app` is
the folder that was deployed, and `importlib.import_module("cfg")` would find the worker's own copy of the folder. In a
process that runs one deployment, such names become aliases of the deployment's modules.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from dida.worker.runner.code import packages
from dida.worker.runner.code.sources import PACKAGE, Outline, Parts, Text, Unreadable, wrapped_by


def add_aliases(folder: str, own_folder: str) -> None:
    """Install an import hook that makes imports use the deployment in `folder`.

    The hook redirects imports that would find another copy of that folder, such as the worker's `own_folder`.
    """
    sys.meta_path.insert(0, _Aliases(folder, own_folder))


class _Aliases(MetaPathFinder, Loader):
    def __init__(self, folder: str, own_folder: str) -> None:
        self._folder = folder
        self._own = own_folder and os.path.realpath(own_folder)
        self._names = _code_in(folder)
        self._files = [str(each.relative_to(folder)) for each in Path(folder).rglob("*.py")]
        texts = (Text.read(f"{folder}/{name}", (name[:-3],), False) for name in self._names if name.endswith(".py"))
        self._wraps = any(map(_wraps, texts))
        """True if a deployed file wraps a module of an unrelated package that is also named `operators`.

        Imports of that package must not be redirected.
        """
        self._aliases: dict[str, Parts] = {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        parent, _, last = fullname.rpartition(".")
        if fullname.partition(".")[0] in ("dida", *sys.stdlib_module_names):
            return None
        if parent in self._aliases:
            if not self._has(module := (*self._aliases[parent], last)):
                raise ModuleNotFoundError(f"No module named {fullname!r} in the deployment", name=fullname)
        elif (spec := self._find_elsewhere(fullname, path)) is None:
            if parent not in ("", PACKAGE) or not (fullname == PACKAGE or self._has((last,))):
                return None
            module = (last,) if self._has((last,)) else ()
        elif self._wraps and fullname.partition(".")[0] == PACKAGE:
            return spec
        elif any(map(self._is_copy, places := list(spec.submodule_search_locations or ()))):
            module = ()
        elif self._has((last,)) and self._is_copy(os.path.dirname(places[0] if places else spec.origin or "")):
            module = (last,)
        else:
            return spec
        self._aliases[fullname] = module
        return ModuleSpec(fullname, self, is_package=not module)

    def _find_elsewhere(self, fullname: str, path: Sequence[str] | None) -> ModuleSpec | None:
        finders = (each for each in sys.meta_path if each is not self and hasattr(each, "find_spec"))
        return next(filter(None, (each.find_spec(fullname, path) for each in finders)), None)

    def _has(self, module: Parts) -> bool:
        base = os.path.join(self._folder, *module)
        return os.path.isfile(f"{base}.py") or bool(_code_in(base))

    def _is_copy(self, directory: str) -> bool:
        """Return True if `directory` is another copy of the deployed folder.

        The worker's own operators folder can be a copy. So can a directory that defines one of the deployment's
        operators in a file of the same name. An installed library never is.
        """
        if "site-packages" in directory or "dist-packages" in directory or not self._names & _code_in(directory):
            return False
        return os.path.realpath(directory) == self._own or any(
            _operators_in(directory, file) & _operators_in(self._folder, file) for file in self._files
        )

    def exec_module(self, module: ModuleType) -> None:
        if parts := self._aliases[module.__name__]:
            sys.modules[module.__name__] = import_module(packages.name_of(self._folder, parts))
        elif self._has(("__init__",)):
            vars(module)["__getattr__"] = self._top_level

    def _top_level(self, name: str) -> Any:
        """Return a member of the folder's `__init__.py`, unless a submodule has that name."""
        if self._has((name,)) or (name.startswith("__") and name not in ("__all__", "__version__")):
            raise AttributeError(name)
        return getattr(import_module(packages.name_of(self._folder, ("__init__",))), name)


def _wraps(text: Text) -> bool:
    with suppress(Unreadable):
        return PACKAGE.encode() in text.content and bool(wrapped_by(text, text.tree()))
    return False


@cache
def _operators_in(directory: str, file: str) -> set[str]:
    """Return the names of the operators in a file."""
    if not os.path.isfile(path := os.path.join(directory, file)):
        return set()
    classes = Outline(file, Text.read(path, (), False)).classes
    return {name for name, each in classes.items() if each.processes}


def _code_in(directory: str) -> set[str]:
    """Return the names of the Python files in a directory, and of its subdirectories that have some."""
    with suppress(OSError), os.scandir(directory) as entries:
        return {
            each.name
            for each in entries
            if (each.is_file() and each.name.endswith(".py"))
            or (each.is_dir() and any(it.endswith(".py") for it in os.listdir(each)))
        }
    return set()
