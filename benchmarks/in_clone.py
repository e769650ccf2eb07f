"""Runs a program of these benchmarks on the code of the clone in the working directory.

    python -P benchmarks/in_clone.py PROGRAM ARGUMENT...

The program gets that clone's product and its way of starting nodes, but this clone's load generator, so that both
sides of a comparison are sent the same lines.
"""

import runpy
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

LOAD = Path(__file__).with_name("common") / "load.py"
MODULES = {
    "common": ("load", "bench", "nodes", "report"),
    "flows": ("ledger",),
    "scheduler": ("leader", "stand_ins"),
    "tasks": ("celery_systems", "native"),
}
"""The modules that such programs use, by folder."""


def use_clones_tools() -> None:
    """Import `tools` from the clone, even if it is a namespace package there and the environment has a regular one."""
    sys.modules["tools"] = package = ModuleType("tools")
    package.__path__ = [str(Path.cwd() / "tools")]


def use_own_load(name: str) -> None:
    """Import this clone's load generator under that name."""
    spec = spec_from_file_location(name, LOAD)
    assert spec is not None and spec.loader is not None
    sys.modules[name] = module = module_from_spec(spec)
    spec.loader.exec_module(module)


def add_folders() -> None:
    """Give the modules of release 0.13.0, which are all in one folder, the names that they have here."""
    for folder, names in MODULES.items():
        sys.modules[f"benchmarks.{folder}"] = package = ModuleType(f"benchmarks.{folder}")
        for name in names:
            sys.modules[f"benchmarks.{folder}.{name}"] = module = import_module(f"benchmarks.{name}")
            setattr(package, name, module)


if __name__ == "__main__":
    sys.path.insert(0, str(Path.cwd()))
    use_clones_tools()
    if Path("benchmarks/common").is_dir():
        use_own_load("benchmarks.common.load")
    else:
        use_own_load("benchmarks.load")
        add_folders()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
