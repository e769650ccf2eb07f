"""Resolves the names in operator files statically, without executing any file.

A name is followed through imports, re-exports and aliases, in the folder and in installed packages. So a class that
inherits `process_record` can be told apart from, say, a library's model class, without importing the library before the
file has configured it.
"""

from __future__ import annotations

import ast
import builtins
import os
import sys
from collections.abc import Iterable, Iterator
from enum import Enum, auto

from dida.worker.runner.code.decorated import Function
from dida.worker.runner.code.sources import (
    PACKAGE,
    Class,
    Outline,
    Parts,
    Text,
    class_of,
    installed_spec,
    stamp_of,
    wrapped_by,
)

MAX_DEPTH = 20
"""The maximum depth to which base classes, imports and aliases are followed."""


class Unknown(Enum):
    """The reason why a name could not be resolved from source."""

    COMPUTED = auto()
    """The definition is in compiled code, is created when its module runs, or is in a library that was not read."""
    MISSING = auto()
    """The package that should define the name is not installed, or its source does not contain the name."""


Meaning = tuple[Outline, ast.ClassDef | Function] | Unknown
_Seen = set[tuple[str, Parts]]


class Names:
    """Resolves the names in the files of one folder, without importing them.

    `libraries` is a cache of the parsed files of installed packages, by path. If it is None, installed packages are not
    read.
    """

    def __init__(self, files: Iterable[Outline], libraries: dict[str, Outline] | None = None) -> None:
        self._modules = {file.text.module: file for file in files}
        self._has_package = any(module[0] == PACKAGE for module in self._modules)
        self._libraries = libraries
        self._installed: dict[Parts, Outline | Unknown] = {}

    def is_own(self, file: Outline) -> bool:
        """Return True for a file of the folder."""
        return self._modules.get(file.text.module) is file

    def is_operator(self, name: str, file: Outline) -> bool | None:
        """Return whether a file's class or function is an operator, or None if only an import can tell.

        A class whose base class cannot be found counts as an operator, so that its import error gets reported.
        """
        files, computed = [], False
        for each in self._ancestry(file.classes[name], file, set()):
            if each is Unknown.MISSING or (isinstance(each, tuple) and each[1].processes):
                return True
            if isinstance(each, tuple):
                files.append(each[0])
            else:
                computed = True
        assigned = not all(map(self.is_own, files)) and any(b"process_record" in each.text.content for each in files)
        return None if computed or assigned else False

    def engine_of(self, name: str, file: Outline) -> str:
        """Return the `engine` that a class or its nearest base sets in its source, or "" if there is none."""
        ancestry = self._ancestry(file.classes[name], file, set())
        return next((each[1].engine for each in ancestry if isinstance(each, tuple) and each[1].engine is not None), "")

    def meanings(self, expression: ast.expr, file: Outline) -> Iterator[Meaning]:
        """Yield the definitions that a top-level expression may refer to.

        Nothing is yielded for builtins and for names from the standard library.
        """
        words = dotted(expression)
        yield from self._member(file, words, set(), MAX_DEPTH) if words else [Unknown.COMPUTED]

    def _ancestry(
        self, found: Class, file: Outline, seen: set[ast.AST], depth: int = MAX_DEPTH
    ) -> Iterator[tuple[Outline, Class] | Unknown]:
        """Yield a class and its bases, the nearest first."""
        yield file, found
        for base in found.bases if depth else ():
            for each in self.meanings(base, file):
                if isinstance(each, Unknown):
                    yield each
                elif isinstance(node := each[1], ast.ClassDef) and node not in seen:
                    seen.add(node)
                    yield from self._ancestry(class_of(node), each[0], seen, depth - 1)

    def _member(self, file: Outline, words: Parts, seen: _Seen, depth: int) -> Iterator[Meaning]:
        if not depth or (file.text.path, words) in seen:
            return
        seen.add((file.text.path, words))
        name, rest = words[0], words[1:]
        for node in file.bindings.get(name, ()):
            if not isinstance(node, ast.expr):
                yield Unknown.COMPUTED if rest else (file, node)
            elif alias := dotted(node):
                yield from self._member(file, (*alias, *rest), seen, depth - 1)
            else:
                yield Unknown.COMPUTED
        if name in file.imported:
            level, module, attribute = file.imported[name]
            yield from self._import(file, level, (*module.split("."), attribute, *rest), seen, depth - 1)
        elif name not in file.bindings and not hasattr(builtins, name):
            found = [
                each
                for level, module in file.star_imports
                for each in self._import(file, level, (*module.split("."), *words), seen, depth - 1)
                if each is not Unknown.MISSING
            ]
            is_mentioned = self.is_own(file) or name.encode() in file.text.content  # as by a lazy `__getattr__`
            defined = [each for each in found if isinstance(each, tuple)]
            yield from defined or found or [Unknown.COMPUTED if is_mentioned else Unknown.MISSING]

    def _import(self, file: Outline, level: int, words: Parts, seen: _Seen, depth: int) -> Iterator[Meaning]:
        parents = file.text.parents
        path = (*(parents[: len(parents) - level + 1] if level else ()), *filter(None, words))
        if len(path) < 2 or (not level and path[0] in sys.stdlib_module_names):
            return
        if self.is_own(file):
            if found := self._in_folder(file, path, relative=level > 0):
                yield from self._member(*found, seen, depth)
                return
            if level:
                yield Unknown.MISSING
                return
        end = 1
        while end < len(path) - 1 and self._library(path[: end + 1]) is not Unknown.MISSING:
            end += 1
        library = self._library(path[:end])
        yield from [library] if isinstance(library, Unknown) else self._member(library, path[end:], seen, depth)

    def _in_folder(self, file: Outline, path: Parts, relative: bool) -> tuple[Outline, Parts] | None:
        """Split the dotted name `path` into a file of the folder and a name within that file, or return None."""
        in_package = not relative and path[0] == PACKAGE and not self._has_package
        path = path[in_package:]
        for end in range(len(path) - 1, 0, -1):
            if module := self._modules.get(path[:end]):
                is_wrapped = in_package and module is file and wrapped_by(file.text, file.tree)
                return None if is_wrapped else (module, path[end:])
        top = self._modules.get(("__init__",)) if in_package else None
        return (top, path) if top else None

    def _library(self, module: Parts) -> Outline | Unknown:
        if module not in self._installed:
            self._installed[module] = self._read(module)
        return self._installed[module]

    def _read(self, module: Parts) -> Outline | Unknown:
        if self._libraries is None:
            return Unknown.COMPUTED
        if (spec := installed_spec(module)) is None:
            return Unknown.MISSING
        if not (path := spec.origin or "").endswith(".py"):
            return Unknown.COMPUTED
        try:
            known = self._libraries.get(path)
            if known is None or known.text.stamp != stamp_of(os.stat(path)):
                text = Text.read(path, module, spec.submodule_search_locations is not None)
                known = self._libraries[path] = Outline(path, text)
        except OSError:
            return Unknown.COMPUTED
        return known


def dotted(expression: ast.expr) -> Parts:
    """Split `a.b.c` or `a.b.c[T]` into `("a", "b", "c")`. Return () for any other expression."""
    if isinstance(expression, ast.Subscript):
        expression = expression.value
    words: Parts = ()
    while isinstance(expression, ast.Attribute):
        words, expression = (expression.attr, *words), expression.value
    return (expression.id, *words) if isinstance(expression, ast.Name) else ()
