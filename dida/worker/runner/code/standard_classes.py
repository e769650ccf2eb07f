"""Keeps zope.interface's attributes off the classes of the standard library.

`@implementer`, which both DIDA and Twisted use, adds attributes to every base of its class, including `abc.ABC`.
Unrelated subclasses then list `__provides__` in `dir()` although reading it raises AttributeError, which breaks
libraries that inspect their own classes. For built-in types zope.interface uses a table instead, and so can we.
"""

from __future__ import annotations

import sys
from abc import ABC, ABCMeta
from typing import Any, Generic, Protocol

from zope.interface.declarations import BuiltinImplementationSpecifications, implementedBy

_ATTRIBUTES = frozenset({"__implemented__", "__provides__", "__providedBy__"})
_COMMON_BASES: tuple[Any, ...] = (ABC, ABCMeta, Generic, Protocol, type(Protocol))


def restore_standard_classes() -> None:
    """Move zope.interface's attributes from standard library classes into its table for built-in types.

    Later uses of `@implementer` find them there too.
    """
    for base in _COMMON_BASES:
        implementedBy(base)  # a part of Twisted that is imported later would otherwise mark it
    _restore_subclasses(object)


def _restore_subclasses(base: type) -> None:
    kind: type
    for kind in type.__subclasses__(base):
        if str(getattr(kind, "__module__", "")).partition(".")[0] not in sys.stdlib_module_names:
            continue
        if "__implemented__" in vars(kind):
            BuiltinImplementationSpecifications[kind] = implementedBy(kind)
            for name in _ATTRIBUTES.intersection(vars(kind)):
                delattr(kind, name)
        _restore_subclasses(kind)
