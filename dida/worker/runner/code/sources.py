"""Static analysis of operator files: which classes they define, and which modules of their folder they import.

Nothing here executes a file. `Text` is one file as it was read; `neighbourly` turns its `import helper` into an import
of the folder's own `helper.py`, and returns the modules of the folder that it may import, so that a change of one is
noticed. It does the same for `operators.helper`, whatever the folder is called, except in a `helper.py` that wraps
another module of that name.
"""

from __future__ import annotations

import ast
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import decode_source, find_spec
from pathlib import Path
from types import CodeType
from unicodedata import normalize

from attrs import define, evolve, frozen

from dida.functions.flows.syntax import AST_LOCK
from dida.protocols.wire.specs import NO_OPTIONS, TaskSpec
from dida.worker.runner.code.decorated import Function, constants_in, options_of, roughly, spec_in

MAX_FILE_BYTES = 4 * 2**20
"""The maximum size of an operator file, in bytes."""
PACKAGE = "operators"
"""The package name under which tests, clients and the folder's own files can import an operators folder."""

_CLASS = re.compile(r"\bclass[\s\\]+(\w+)")

Stamp = tuple[int, ...]
"""A file's or folder's mtime, ctime, size and inode, which are compared to detect changes."""
Parts = tuple[str, ...]
"""A module's name within its folder: `("sub", "helper")`."""


def stamp_of(status: os.stat_result) -> Stamp:
    """Return the fields of a `stat` result that show whether a file or folder has changed."""
    return status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino


class Unreadable(Exception):
    """A file cannot be parsed. The message is worded to follow the file's name."""


def compiled(tree: ast.Module, path: str) -> CodeType:
    """Compile a syntax tree. Raises SyntaxError, ValueError and RecursionError."""
    with AST_LOCK:
        return compile(tree, path, "exec", dont_inherit=True)


@frozen
class Class:
    """A class, or a decorated function, that a file defines at its top level."""

    processes: bool
    """True for an operator function, or for a class that defines `process_record` itself."""
    bases: tuple[ast.expr, ...]
    engine: str | None = None
    """The value of `engine` in the definition itself, or "" if that value is not a string literal.

    If the definition sets no `engine`, this is None for a class and "" for a function.
    """
    lines: tuple[int, ...] = ()
    """For a function, its line number, after those of earlier operators with the same name.

    Earlier definitions inside `if` or `try` are left out, since they may be alternatives.
    """
    spec: TaskSpec = NO_OPTIONS
    """The task's spec, as far as it can be read from the source."""


@frozen
class Text:
    """A snapshot of one Python file: its content, its module name, and its `stat` fields when it was read."""

    path: str
    module: Parts
    package: bool
    """True if the file is a package's `__init__.py`. The one at the top of an operators folder does not count."""
    stamp: Stamp
    content: bytes

    @classmethod
    def read(cls, path: str, module: Parts, package: bool) -> Text:
        """Read the file. Raises OSError."""
        stamp = stamp_of(os.stat(path))
        with open(path, "rb") as stream:
            return cls(path, module, package, stamp, stream.read(MAX_FILE_BYTES + 1))

    @property
    def parents(self) -> Parts:
        """The package from which its relative imports start."""
        return self.module if self.package else self.module[:-1]

    def decoded(self) -> str:
        """Return the source decoded with its declared encoding, and NFKC-normalized as Python does with identifiers."""
        try:
            text = decode_source(self.content)
        except (SyntaxError, ValueError, LookupError):
            text = self.content.decode(errors="replace")
        return normalize("NFKC", text)

    def tree(self) -> ast.Module:
        """Return its syntax tree. Raises Unreadable."""
        if len(self.content) > MAX_FILE_BYTES:
            raise Unreadable(f"is larger than {MAX_FILE_BYTES} bytes")
        try:
            with AST_LOCK:
                return ast.parse(self.content, self.path)
        except (SyntaxError, ValueError, RecursionError, MemoryError) as problem:
            line = getattr(problem, "lineno", None)
            text = problem.msg if isinstance(problem, SyntaxError) else str(problem)
            raise Unreadable(f"line {line}: {text}" if line else text) from None


@define(slots=False)
class Outline:
    """A lazily computed summary of one Python file's definitions and imports."""

    name: str
    """The file's name within the folder."""
    text: Text

    @cached_property
    def mentioned(self) -> frozenset[str]:
        """The class and operator names that a regex finds in the file. It may include false positives."""
        text = self.text.decoded()
        return frozenset([*_CLASS.findall(text), *roughly(text)])

    @property
    def may_define(self) -> Iterable[str]:
        """A superset of the file's class and operator names, which is found without parsing for most files."""
        return self.classes if b"dida" in self.text.content else self.mentioned

    @cached_property
    def problem(self) -> str:
        """The file's compile error, or "" if it compiles."""
        try:
            compiled(self.text.tree(), self.text.path)
        except Unreadable as problem:
            return str(problem)
        except (SyntaxError, ValueError, RecursionError) as problem:
            line = getattr(problem, "lineno", None)
            text = problem.msg if isinstance(problem, SyntaxError) else str(problem)
            return f"line {line}: {text}" if line else text
        return ""

    @cached_property
    def needs(self) -> frozenset[Parts]:
        """The folder's modules that the file may import, whether or not they exist. Empty if it cannot be parsed."""
        try:
            return neighbourly(self.text, self.text.tree(), lambda top: True)[1]
        except Unreadable:
            return frozenset()

    @cached_property
    def tree(self) -> ast.Module:
        """The file's syntax tree, which is empty if the file cannot be parsed."""
        try:
            return self.text.tree()
        except Unreadable:
            return ast.Module([], [])

    @cached_property
    def classes(self) -> dict[str, Class]:
        """The file's top-level classes and operator functions by name, including those inside `if` or `try`.

        If the file cannot be parsed, these are the names in `mentioned`.
        """
        if not self.tree.body and self.problem:
            return {name: Class(False, ()) for name in self.mentioned}
        found: dict[str, Class] = {}
        lines: dict[str, list[int]] = {}
        for node in _definitions(self.tree.body):
            if isinstance(node, ast.ClassDef):
                before = found.get(name := node.name)
                found[name] = class_of(node)
                if before and before.lines and not found[name].processes:  # its argument's type, for example
                    found[name] = before
                    continue
                if before and before.lines and name in lines:
                    found[name] = evolve(found[name], lines=(*lines[name], node.lineno))
            elif options := self.decorated.get(node):
                name = options.get("name", node.name)
                found[name] = Class(
                    True, (), options.get("engine", ""), (*lines.get(name, ()), node.lineno), spec_in(options)
                )
            elif node.name in self.failure_hooks:
                name = node.name
                found[name] = Class(True, (), "", (*lines.get(name, ()), node.lineno))
            else:
                continue
            if not node.col_offset and found[name].processes:  # the branches of an if are alternatives
                lines.setdefault(name, []).append(node.lineno)
        return found

    @cached_property
    def decorated(self) -> dict[Function, dict[str, str]]:
        """The file's functions that have a DIDA decorator, each with that decorator's options."""
        constants = constants_in(self.tree.body)
        functions = (node for node in _definitions(self.tree.body) if isinstance(node, Function))
        return {node: options for node in functions if (options := options_of(node, self.imported, constants))}

    @cached_property
    def failure_hooks(self) -> set[str]:
        """The source text of each `on_failure=` argument in the file's operator decorators."""
        return self._given_as("on_failure")

    @cached_property
    def is_imported_ahead(self) -> bool:
        """True if the file must be imported in advance, because a decorator sets an option such as `queue`.

        Such options are needed before a run is created, or by schedulers that never ask a worker to import a file.
        """
        return bool(self._given_as("queue", "priority", "rate", "on_failure", "sensitive"))

    def _given_as(self, *options: str) -> set[str]:
        calls = (each for node in self.decorated for each in node.decorator_list if isinstance(each, ast.Call))
        return {ast.unparse(each.value) for call in calls for each in call.keywords if each.arg in options}

    @cached_property
    def bindings(self) -> dict[str, list[ast.ClassDef | Function | ast.expr]]:
        """The file's top-level definitions and assigned values, by name."""
        found: dict[str, list[ast.ClassDef | Function | ast.expr]] = {}
        for node in _top_level(self.tree.body):
            match node:
                case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
                    found.setdefault(node.name, []).append(node)
                case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)) if node.value:
                    found.setdefault(name, []).append(node.value)
        return found

    @cached_property
    def star_imports(self) -> list[tuple[int, str]]:
        """The level and the module of each `from MODULE import *`."""
        imports = (node for node in _top_level(self.tree.body) if isinstance(node, ast.ImportFrom))
        return [(node.level, node.module or "") for node in imports if node.names[0].name == "*"]

    @cached_property
    def undecorated(self) -> list[str]:
        """The names of the file's public functions that have no DIDA decorator."""
        functions = (node for node in self.tree.body if isinstance(node, Function) and node.name[0] != "_")
        return [node.name for node in functions if node not in self.decorated]

    @cached_property
    def imported(self) -> dict[str, tuple[int, str, str]]:
        """Maps each imported name to (relative level, module, attribute). The attribute is "" for `import module`."""
        found = {}
        for node in ast.walk(self.tree):
            if isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    found[alias.asname or alias.name] = (node.level, node.module or "", alias.name)
            elif isinstance(node, ast.Import):
                for alias in node.names:
                    top = alias.name.partition(".")[0]
                    found[alias.asname or top] = (0, alias.name if alias.asname else top, "")
        return found


def neighbourly(
    text: Text, tree: ast.Module, owns: Callable[[str], bool]
) -> tuple[ast.Module, frozenset[Parts], frozenset[str]]:
    """Rewrite a file's absolute imports of sibling modules as relative imports.

    `owns(name)` says whether a top-level name is a sibling. Return three values:

    - the new tree;
    - the folder's modules that the file may import, and the names that it imports from them;
    - the top-level names that it imports from elsewhere, apart from the standard library.
    """
    rewriting = _Neighbours(text, owns, wrapped_by(text, tree))
    tree = rewriting.visit(tree)
    return tree, frozenset(rewriting.needs), frozenset(rewriting.elsewhere)


def installed_spec(module: Parts) -> ModuleSpec | None:
    """Return where Python would find a module, without executing it or its packages."""
    try:
        spec = find_spec(module[0])
    except (ImportError, ValueError):
        return None
    for part in module[1:]:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return spec


def wrapped_by(text: Text, tree: ast.Module) -> str:
    """Return the name of the installed module that this file wraps, or "".

    A file `X.py` wraps the installed module `operators.X` if it imports that name. If the installed module imports the
    name too, it is taken for another version of the same file, and "" is returned.
    """
    name = ".".join((PACKAGE, *text.module))
    if text.package or PACKAGE.encode() not in text.content or not _imports(tree, name):
        return ""
    spec = installed_spec((PACKAGE, *text.module))
    if spec is not None and spec.origin:
        with suppress(OSError, Unreadable):
            return "" if _imports(Text.read(spec.origin, text.module, False).tree(), name) else name
    return ""


def _imports(tree: ast.Module, module: str) -> bool:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import) and any(alias.name == module for alias in node.names):
            return True
        if isinstance(node, ast.ImportFrom) and not node.level:
            names = (node.module, *(f"{node.module}.{alias.name}" for alias in node.names))
            if module in names:
                return True
    return False


class _Neighbours(ast.NodeTransformer):
    def __init__(self, text: Text, owns: Callable[[str], bool], wrapped: str) -> None:
        self._wrapped = wrapped
        self.needs: set[Parts] = set()
        self.elsewhere: set[str] = set()
        self._parents = text.parents
        self._to_the_top = len(text.parents) + 1
        self._owns = owns
        self._root = Path(text.path).parents[len(text.parents)]

    def visit_Import(self, node: ast.Import) -> list[ast.stmt]:
        statements: list[ast.stmt] = []
        for alias in node.names:
            top, _, rest = alias.name.partition(".")
            if alias.name == self._wrapped and not self._has(PACKAGE):
                statements.append(ast.Import([alias]))
                continue
            if rest and self._is_in_package(alias.name):
                package, _, last = rest.rpartition(".")
                bound = ast.alias(last, alias.asname or top)
                statements.append(ast.ImportFrom(package or None, [bound], self._to_the_top))
                if alias.asname is None:  # no import statement binds the top package itself
                    with AST_LOCK:
                        binding = ast.parse(f"{top} = __import__('', globals(), level={self._to_the_top})").body[0]
                    for each in ast.walk(binding):
                        ast.copy_location(each, node)
                    statements.append(binding)
                continue
            if not self._is_own(top):
                statements.append(ast.Import([alias]))
                continue
            if rest:  # bound to its own name, or, as the package, to that of the top
                package, _, last = alias.name.rpartition(".")
                bound = ast.alias(last, alias.asname or top)
                statements.append(ast.ImportFrom(package, [bound], self._to_the_top))
            if not rest or alias.asname is None:
                statements.append(ast.ImportFrom(None, [ast.alias(top, alias.asname)], self._to_the_top))
        for statement in statements:
            ast.copy_location(statement, node)
            ast.fix_missing_locations(statement)
            if isinstance(statement, ast.ImportFrom):
                self._note(statement)
        return statements

    def visit_ImportFrom(self, node: ast.ImportFrom) -> list[ast.ImportFrom]:
        if node.level or not self._wrapped or self._has(PACKAGE):
            return self._from_folder(node)
        statements = []
        for alias in node.names:
            single = ast.copy_location(ast.ImportFrom(node.module, [alias], 0), node)
            is_wrapped = self._wrapped in (node.module, f"{node.module}.{alias.name}")
            statements += [single] if is_wrapped else self._from_folder(single)
        return statements

    def _from_folder(self, node: ast.ImportFrom) -> list[ast.ImportFrom]:
        if not node.level and node.module == PACKAGE and not self._has(PACKAGE):
            return [ast.copy_location(self._from_package(alias), node) for alias in node.names]
        if not node.level and node.module and self._is_in_package(node.module):
            node.module, node.level = node.module.partition(".")[2], self._to_the_top
        elif not node.level and node.module and self._is_own(node.module.partition(".")[0]):
            node.level = self._to_the_top
        self._note(node)
        return [node]

    def _from_package(self, alias: ast.alias) -> ast.ImportFrom:
        """Rewrite `from operators import NAME`, where NAME is a module or is defined in the folder's `__init__.py`."""
        is_module = alias.name != "*" and self._is_in_package(f"{PACKAGE}.{alias.name}")
        if self._has("__init__"):
            top = Outline("", Text.read(str(self._root / "__init__.py"), ("__init__",), False))
            _, origin, _ = top.imported.get(alias.name, (0, "", ""))
            if not is_module or origin.rpartition(".")[2] == alias.name:  # `from .greet import greet` hides the module
                self.needs.add(("__init__",))
                return ast.ImportFrom("__init__", [alias], self._to_the_top)
        return ast.ImportFrom(None, [alias], self._to_the_top) if is_module else ast.ImportFrom(PACKAGE, [alias], 0)

    def _is_in_package(self, module: str) -> bool:
        """Return True if `module` is `operators.X`, and the folder has X but no module named `operators`."""
        top, *path = module.split(".")
        if top != PACKAGE or self._has(PACKAGE):
            return False
        self.needs.update(tuple(path[:end]) for end in range(1, len(path) + 1))  # a missing one may be added
        return self._has(path[0])

    def _has(self, top: str) -> bool:
        return os.path.isfile(self._root / f"{top}.py") or os.path.isdir(self._root / top)

    def _is_own(self, top: str) -> bool:
        if top in sys.stdlib_module_names:
            return False
        if self._owns(top):
            return True
        self.elsewhere.add(top)
        return False

    def _note(self, node: ast.ImportFrom) -> None:
        if not 0 < node.level <= self._to_the_top:
            return
        start = self._parents[: len(self._parents) - node.level + 1]
        path = (*start, *(node.module.split(".") if node.module else ()))
        self.needs.update(path[:end] for end in range(1, len(path) + 1))
        self.needs.update((*path, alias.name) for alias in node.names)


def class_of(node: ast.ClassDef) -> Class:
    """Summarize a class definition: its bases, `engine` and `isolation`, and whether it has `process_record`."""
    methods = (each.name for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    texts = {}
    for each in node.body:
        targets = (
            each.targets if isinstance(each, ast.Assign) else [each.target] if isinstance(each, ast.AnnAssign) else []
        )
        value = getattr(each, "value", None)
        text = value.value if isinstance(value, ast.Constant) and isinstance(value.value, str) else ""
        texts.update({target.id: text for target in targets if isinstance(target, ast.Name)})
    spec = TaskSpec(is_pooled=texts.get("isolation") == "pool")
    return Class("process_record" in methods, tuple(node.bases), texts.get("engine"), spec=spec)


def _definitions(body: Iterable[ast.stmt]) -> Iterator[ast.ClassDef | Function]:
    """Return the classes and functions that a module defines, also within an if or try."""
    return (node for node in _top_level(body) if isinstance(node, ast.ClassDef | Function))


def _top_level(body: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    for node in body:
        if isinstance(node, ast.If | ast.Try):
            for part in (node.body, node.orelse, getattr(node, "finalbody", [])):
                yield from _top_level(part)
            for caught in getattr(node, "handlers", []):
                yield from _top_level(caught.body)
        else:
            yield node
