"""Aliases that keep programs written for earlier releases working. DIDA's own code never imports an old path.

To move a module, add one line to `dida.moved`. A name that leaves a module which still exists is aliased there.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, TypeVar

from dida.moved import TABLE

_Class = TypeVar("_Class", bound=type)


@cache
def moved() -> dict[str, str]:
    """Parse the table in `dida.moved`, and map each old module's name to the text after the colon on its line."""
    lines = (line.partition(":") for line in TABLE.splitlines())
    return {f"dida.{name}": words for name, _, words in lines}


class MovedModules:
    """An import hook for the old module paths in `dida.moved`. They expose the same objects as the new modules."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith("dida.") or name not in moved():
            return None
        loader: Any = self
        return ModuleSpec(name, loader, origin=name, is_package=any(each.startswith(f"{name}.") for each in moved()))

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that Python creates a default module."""

    def exec_module(self, module: ModuleType) -> None:
        words = moved()[module.__name__].split()
        sources = [import_module(f"dida.{word}") for word in words if "=" not in word]
        is_package = hasattr(module, "__path__")
        if len(words) == 1 and not is_package:  # the very module, so that assignments to its names take effect
            sys.modules[module.__name__] = sources[0]
            return
        names = vars(module)
        for source in sources:
            for name, value in list(vars(source).items()):
                if not name.startswith("_") and not isinstance(value, ModuleType):
                    names.setdefault(name, value)
        for old, new in (word.split("=") for word in words if "=" in word):
            names[old] = names[new]
        if is_package:
            names["__getattr__"] = partial(former_module, module.__name__)

    def get_code(self, name: str) -> CodeType:
        """Return code for `python -m OLD_NAME` that runs the new module.

        A system that was started before an upgrade still launches processes by their old module names.
        """
        new = f"dida.{moved()[name].split()[0]}"
        return compile(f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)", name, "exec")


def former_module(package: str, name: str) -> ModuleType:
    """Return a module that a package used to have, for that package's `__getattr__`. Raises AttributeError."""
    if f"{package}.{name}" not in moved():
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return import_module(f"{package}.{name}")


def stored_as(module: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that sets `__module__` to the class's former module.

    Pickles and stored errors then use the old name, so earlier releases can read them.
    """

    def rename(kind: _Class) -> _Class:
        sys.modules.setdefault(module, sys.modules[kind.__module__])  # annotations and source are looked up there
        kind.__module__ = module
        return kind

    return rename


def attrs_compatible(struct: _Class) -> _Class:
    """Let `attrs.asdict`, `attrs.evolve` and the like accept a msgspec Struct and its subclasses."""
    struct.__attrs_attrs__ = _AttrsFields()  # type: ignore[attr-defined]
    return struct


class _AttrsFields:
    """A descriptor that computes `__attrs_attrs__` on first use, so that clients start without importing attrs."""

    def __get__(self, instance: object, owner: Any) -> Any:
        return _attrs_fields(owner.__struct_fields__)


@cache
def _attrs_fields(names: tuple[str, ...]) -> Any:
    import attrs

    return attrs.fields(attrs.make_class("Fields", list(names)))
