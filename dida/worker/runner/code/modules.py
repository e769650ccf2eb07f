"""Which submodules of a package are imported with it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

from dida.worker.runner.code.roots import is_own_file

NOT_IMPORTED = ("__main__", "conftest", "migrations", "test", "tests")
"""The names of submodules that are not imported with their package, unless the `modules` setting lists them.

Names that start with `test_` are skipped too.
"""


def submodules(module: ModuleType, roots: Sequence[str] = ()) -> list[str]:
    """Return the names of the submodules to import with a package, including directories without an `__init__.py`.

    If part of the package is under `roots`, the parts that libraries add to it are left out.
    """
    names, directories = set(), list(vars(module).get("__path__", ()))
    directories = [each for each in directories if is_own_file(each, roots)] or directories
    for entry in (entry for directory in directories if os.path.isdir(directory) for entry in os.scandir(directory)):
        if entry.name.endswith(".py") and entry.name != "__init__.py" and entry.is_file():
            names.add(entry.name.removesuffix(".py"))
        elif entry.is_dir() and not (entry.is_symlink() and _is_alias(entry.path, module)) and _has_code(entry.path):
            names.add(entry.name)
    return sorted(name for name in names if is_imported(name))


def is_imported(name: str) -> bool:
    """Return True if a submodule of that name is imported with its package."""
    return bool(name) and "." not in name and name not in NOT_IMPORTED and not name.startswith("test_")


def _is_alias(link: str, package: ModuleType) -> bool:
    """Return True if a symlink points to one of its own ancestors, or elsewhere within its top-level package."""
    target, above = Path(link).resolve(), [each.resolve() for each in Path(link).parents]
    top = above[min(package.__name__.count("."), len(above) - 1)]
    return target.is_relative_to(top) or any(each.is_relative_to(target) for each in above)


def _has_code(directory: str) -> bool:
    if os.path.basename(directory) == "node_modules" or os.path.exists(os.path.join(directory, "pyvenv.cfg")):
        return False
    return any(name.endswith(".py") for _, _, names in os.walk(directory) for name in names)
