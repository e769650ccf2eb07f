"""Which submodules of a package are imported with it."""

from __future__ import annotations

import os
from types import ModuleType

NOT_IMPORTED = ("__main__", "conftest", "migrations", "test", "tests")
"""The submodules of a package that are imported only if `modules` names them. So are those named `test_*`."""


def submodules(module: ModuleType) -> list[str]:
    """Return the names of a package's submodules, also of the directories that lack an `__init__.py`."""
    names, directories = set(), vars(module).get("__path__", ())
    for entry in (entry for directory in directories if os.path.isdir(directory) for entry in os.scandir(directory)):
        if entry.name.endswith(".py") and entry.name != "__init__.py" and entry.is_file():
            names.add(entry.name.removesuffix(".py"))
        elif entry.is_dir(follow_symlinks=False) and _has_code(entry.path):
            names.add(entry.name)
    return sorted(name for name in names if is_imported(name))


def is_imported(name: str) -> bool:
    """Return True if a submodule of that name is imported with its package."""
    return bool(name) and "." not in name and name not in NOT_IMPORTED and not name.startswith("test_")


def _has_code(directory: str) -> bool:
    if os.path.basename(directory) == "node_modules" or os.path.exists(os.path.join(directory, "pyvenv.cfg")):
        return False
    return any(name.endswith(".py") for _, _, names in os.walk(directory) for name in names)
