"""Makes Dask and Ray pickle users' code by value in a step's subtasks, since the cluster cannot import it by name."""

from __future__ import annotations

import sys
from importlib import import_module

from dida.worker.runner.code import aliases, packages
from dida.worker.runner.code.roots import is_own_file


def pickle_by_value(directory: str = "") -> None:
    """Tell cloudpickle, if it is already imported, to pickle the user's modules by value.

    This covers the operator files, and the modules that were imported from `directory`.
    """
    tops = [each for name, each in sys.modules.copy().items() if "." not in name] if directory else []
    own = [each for each in tops if _is_own(getattr(each, "__dict__", {}).get("__spec__"), directory)]
    for pickler in filter(None, map(sys.modules.get, ("cloudpickle", "ray.cloudpickle"))):
        for module in (import_module(packages.ROOT), *own):
            pickler.register_pickle_by_value(module)


def _is_own(spec: object, directory: str) -> bool:
    places = [getattr(spec, "origin", None) or "", *(getattr(spec, "submodule_search_locations", None) or ())]
    is_alias = type(getattr(spec, "loader", None)).__module__ == aliases.__name__
    return is_alias or any(is_own_file(each, [directory]) for each in places)
