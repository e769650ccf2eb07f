"""Warns if a library lacks a private name that an adapter relies on, or has a version that DIDA was not tested with.

Each adapter lists its names in its own module `private_names`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from types import CodeType
from typing import NamedTuple

TESTED_VERSIONS = {
    "celery": ((5, 5), (5, 7)),
    "kombu": ((5, 5), (5, 7)),
    "django": ((5, 2), (6, 1)),
    "django_tasks": ((0, 12), (0, 12)),
    "sqlalchemy": ((2, 0), (2, 1)),
}
"""The oldest and the newest minor version of each library that DIDA is tested with."""


class PrivateName(NamedTuple):
    """A private name in a library that DIDA relies on, and that a later version may remove."""

    module: str
    name: str
    """The dotted path within the module, such as `Request._context`."""
    purpose: str
    """The feature of DIDA that may stop working if the name is missing."""
    is_assigned: bool = False
    """True if the name exists only at run time, like an instance attribute. It is then sought in the module's code."""
    since: tuple[int, ...] = ()
    """The first version of the library that has the name."""

    @property
    def library(self) -> str:
        """The top-level package."""
        return self.module.partition(".")[0]

    def exists(self) -> bool:
        """Return True if the installed version of the library seems to have the name.

        With `is_assigned`, any mention of the name in the module's code is enough.
        """
        try:
            if self.is_assigned:
                return _is_used_in(self.module, self.name.rpartition(".")[2])
            attrgetter(self.name)(import_module(self.module))
        except (ImportError, AttributeError):
            return False
        return True


def library_warnings(names: Iterable[PrivateName]) -> list[str]:
    """Return a line for each untested version and each missing name, in the libraries that have been imported."""
    names = [each for each in names if sys.modules.get(each.library) is not None]
    found = []
    for library in dict.fromkeys(each.library for each in names if each.library in TESTED_VERSIONS):
        oldest, newest = (".".join(map(str, each)) for each in TESTED_VERSIONS[library])
        version = _version(library)
        if version and not TESTED_VERSIONS[library][0] <= version <= TESTED_VERSIONS[library][1]:
            tested = oldest if oldest == newest else f"{oldest} to {newest}"
            found.append(
                f"{_title(library)} is untested with this release of DIDA, which is tested with {tested}:"
                " install one of those versions, or upgrade DIDA"
            )
    found += (
        f"{_title(each.library)} lacks {each.module}.{each.name}, which DIDA needs for {each.purpose}:"
        f" install an earlier version of {each.library}, or upgrade DIDA"
        for each in names
        if _version(each.library) >= each.since and not each.exists()
    )
    return found


def _version_text(library: str) -> str:
    return str(getattr(sys.modules[library], "__version__", ""))


def _title(library: str) -> str:
    return f"{library} {_version_text(library)}".strip()


def _version(library: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", _version_text(library))[:2]))


def _is_used_in(module: str, name: str) -> bool:
    """Return True if a module's compiled code mentions the name, or if the module exists but has no readable code.

    The module is not imported, since its functions may have been patched, and importing it may need a driver.
    """
    spec = find_spec(module)
    if spec is None:
        return False
    get_code = getattr(spec.loader, "get_code", None)
    code = get_code(module) if get_code else None
    return code is None or _mentions(code, name)  # without the code, nothing shows that it is missing


def _mentions(code: CodeType, name: str) -> bool:
    if name in (code.co_name, *code.co_names, *code.co_varnames, *code.co_consts):
        return True
    return any(_mentions(each, name) for each in code.co_consts if isinstance(each, CodeType))
