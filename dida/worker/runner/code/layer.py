"""Makes the worker's packages visible in a deployment's virtual environment, behind the environment's own.

This file is copied into the environment and called by a `.pth` file, so it must not import DIDA.
"""

import os
import site
import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location


class _WorkersDida:
    """An import finder that resolves `dida` to the worker's copy, even if another package has that name."""

    def __init__(self, package: str) -> None:
        self._package = package

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return spec_from_file_location("dida", f"{self._package}/__init__.py") if fullname == "dida" else None


def apply(package: str, directories: list[str]) -> None:
    """Order `sys.path`: the environment's packages, then `PYTHONPATH`, then the worker's site `directories`."""
    if any(isinstance(each, _WorkersDida) for each in sys.meta_path):  # Python may read a `.pth` file twice
        return
    sys.meta_path.insert(0, _WorkersDida(package))
    inherited = {os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep)}
    sys.path.sort(key=lambda each: each in inherited and not _is_standard(each))
    for each in directories:
        site.addsitedir(each)
    programs, path = os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)
    if path.split(os.pathsep)[0] != programs:
        os.environ["PATH"] = programs + os.pathsep + path


def _is_standard(entry: str) -> bool:
    return entry.startswith(os.path.dirname(os.__file__)) and not entry.endswith("-packages")
