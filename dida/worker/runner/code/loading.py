"""Operator classes by name, loaded from the files of one folder and its sub-folders at run time.

The files are read to learn which classes they define. Only a file whose class is wanted is executed, so a broken file
affects nobody who does not need it. It is imported under `dida.worker.loaded`, where it finds its neighbours. A file
that was changed or added is loaded again, together with those that import it. Files outside the folder, also through a
link, are never loaded.

`known` is cheap (a few calls of stat); `find` may read and execute files. Both may be called from threads, `find` from
one at a time; operators, and others that use the same folder, may import its files meanwhile.
"""

from __future__ import annotations

import errno
import os
import re
import traceback
from collections.abc import Iterable, Iterator, Mapping
from importlib import import_module
from itertools import islice
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any

from attrs import define, field
from msgspec.structs import replace

from dida.base.records import is_function_name
from dida.errors import DidaError, UserError
from dida.functions.definition import (
    Definition,
    Target,
    definitions_in,
)
from dida.functions.middleware import MARKS
from dida.functions.signature import signature_of
from dida.functions.texts import raised
from dida.protocols.wire.app import APP
from dida.protocols.wire.specs import TaskSpec
from dida.worker.runner.code import packages
from dida.worker.runner.code.names import Names
from dida.worker.runner.code.packages import Loader
from dida.worker.runner.code.sources import Outline, Parts, Stamp, Text, stamp_of
from dida.worker.runner.code.specs import spec_of, with_problem

MAX_FILES = 5000
"""The maximum number of Python files, and of directories, that are scanned in a folder. The shallowest come first."""
MAX_HINTS = 500
RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""The errnos for running out of descriptors or memory, which are not the folder's fault."""
USE_APP = 'name your modules there, as in modules = ["operators"], or start the worker with --modules'
LOADED_TWICE = re.compile(
    r"already (been )?(defined|registered|exists|loaded|set|imported)|duplicate|more than once|app_label|conflicting",
    re.IGNORECASE,
)
"""Matches library errors that mean that a module was executed twice, or under the wrong name."""
METHODS = {"configure_storage": (None,), "process_record": (None, "", "")}
"""The methods that an operator class must have, each with dummy arguments for checking its signature."""


class LoadingError(DidaError):
    """The operator is not available; each subclass is one reason."""

    code_on_wire = ""

    def __init__(self, text: str) -> None:
        super().__init__(self.code_on_wire, text)

    def __str__(self) -> str:
        return self.words[0]


class FolderMissing(LoadingError):
    """The operators folder does not exist."""

    code_on_wire = "no-operators-folder"


class NoSuchOperator(LoadingError):
    """No file of the folder defines a class of that name."""

    code_on_wire = "no-such-operator"


class BrokenFile(LoadingError):
    """The file does not import."""

    code_on_wire = "broken-operator-file"


class NoOperator(LoadingError):
    """The class is not an operator."""

    code_on_wire = "no-operator"


class AmbiguousOperator(LoadingError):
    """Several files define a class of that name."""

    code_on_wire = "ambiguous-operator"


@define
class OperatorFolder:
    """Finds, imports and caches the operators in one folder, and reloads them when their files change."""

    path: str
    shipped: tuple[str, ...] = ()
    """The names of a deployment's files. It is empty for other folders, and in a process for a single attempt."""
    has_old_rules: bool = False
    """The value for `Definition.has_old_rules`."""
    _root: str = field(init=False)
    _folders: dict[str, Stamp] = field(factory=dict, init=False)
    """The stat stamps of the folder and its sub-folders at the last scan, by path."""
    _files: dict[str, Outline] = field(factory=dict, init=False)
    """The outline of each Python file by relative path, the shallowest first."""
    _index: dict[str, list[Outline]] | None = field(default=None, init=False)
    """The files that may define each name."""
    _libraries: dict[str, Outline] = field(factory=dict, init=False)
    """The files of installed packages in which base classes were looked up."""
    _found: dict[str, tuple[Target, Loader]] = field(factory=dict, init=False)
    _problems: dict[str, str] = field(factory=dict, init=False)
    """The import error of each operator that failed in the last call of `complete`."""
    _importing: set[str] = field(factory=set, init=False)
    """The files that `complete` is importing.

    Other callers see an entry only if the wait for that import has timed out.
    """

    def __attrs_post_init__(self) -> None:
        self._root = os.path.abspath(self.path)

    @property
    def files(self) -> Mapping[str, Outline]:
        """The Python files at the last scan, by name."""
        return self._files

    def known(self, name: str) -> Target | None:
        """Return the operator if it was found before and neither its files nor the folder have changed since."""
        found = self._found.get(name)
        if found is None:
            return None
        kind, loader = found
        try:
            for path, stamp in self._folders.items():
                if stamp_of(os.stat(path)) != stamp:
                    return None
        except OSError:
            return None
        return kind if loader.is_fresh() and packages.is_current(loader) else None

    def find(self, name: str, rescan: bool = True) -> Target:
        """Return the operator class or function with this name. Raises LoadingError if it is not available.

        A rescan checks every file. To find many operators, call `operators` once, and then pass `rescan=False`.
        """
        if not is_function_name(name):
            raise NoSuchOperator(f"{name!r} is not a class name")
        if rescan and not (self.shipped and self._files):  # a deployment does not change
            self.scan()
        kind, loader = self._load(name)
        if not loader.is_fresh():  # it has changed since its import began, maybe in another thread
            self.scan()
            kind, loader = self._load(name)
        hook = kind.spec.on_failure if isinstance(kind, Definition) else ""
        if hook and not self.holders(hook):
            raise NoOperator(f"{hook}, the on_failure of {name}, is not an operator of the folder: add @dida.operator")
        if isinstance(kind, Definition):
            kind.has_old_rules = self.has_old_rules
        self._found[name] = kind, loader
        return kind

    def holders(self, name: str) -> list[Outline]:
        """Return the scanned files that define a class or an operator of that name, the shallowest first."""
        if (index := self._index) is None:
            files, index = self._files, {}
            for file in files.values():
                for each in file.may_define:
                    index.setdefault(each, []).append(file)
            self._index = index if files is self._files else None
        found = (file for file in index.get(name, ()) if name in file.classes)
        return sorted(found, key=lambda file: len(file.text.module))

    def check_origin(self, name: str, path: str) -> None:
        """Raise AmbiguousOperator if the caller means another operator with the same name.

        `path` is the end of the path of the file in which the caller defines `name`. The error is raised if `find`
        prefers another file to that one. If `path` matches no file, the caller is assumed to use a stub.
        """
        if not path or len(holders := self.holders(name)) < 2:
            return
        matches = [file for file in holders if f"/{path}".endswith(f"/{file.name}") or file.name.endswith(f"/{path}")]
        if matches and matches[-1] is not holders[0]:
            text = f"{name} is defined in {holders[0].name} and {matches[-1].name}, and the call means the second"
            raise AmbiguousOperator(f"{text}, which the first hides: rename one")

    def _load(self, name: str) -> tuple[Target, Loader]:
        holders = self.holders(name)
        if not holders:
            if hint := self.hints().get(name):
                raise NoSuchOperator(hint)
            raise NoSuchOperator(f"no class {name} in the files of {self.path}{self._unread_files_note()}")
        nearest = min(len(file.text.module) for file in holders)
        holders = [file for file in holders if len(file.text.module) == nearest]
        if len(holders) > 1:
            where = " and ".join(sorted(file.name for file in holders))
            raise AmbiguousOperator(f"{name} is defined in {where} of {self.path}: keep one of them")
        if len(lines := holders[0].classes[name].lines) > 1:
            raise AmbiguousOperator(
                f"{name} is defined in lines {lines[0]} and {lines[1]} of {holders[0].name}: rename one"
            )
        return load(self._root, holders[0].text.module, name)

    def operators(self, only: str = "") -> dict[str, str]:
        """Map each operator's name to its file, without importing anything. `only` restricts the result to one file.

        Names that start with `_` are left out. For some classes, only an import shows whether they are operators. Such
        a class is included once `find` has loaded it.
        """
        found: dict[str, str] = {}
        for name, file, verdict in self._verdicts(only):
            if verdict or (verdict is None and self.module_of(name) == file.text.module):
                found.setdefault(name, file.name)
        return found

    def candidates(self, only: str = "") -> dict[str, str]:
        """Map the name of each possible operator to its file.

        Unlike `operators`, this includes classes that may turn out to be operators when they are imported.
        """
        found: dict[str, str] = {}
        for name, file, verdict in self._verdicts(only):
            if verdict is not False:
                found.setdefault(name, file.name)
        return found

    def _verdicts(self, only: str) -> Iterator[tuple[str, Outline, bool | None]]:
        self.scan()
        names = Names(self._files.values(), self._libraries)
        for file in self._files.values():
            for name in file.classes if only in ("", file.name) else ():
                if name[0] != "_":
                    yield name, file, names.is_operator(name, file)

    def duplicates(self, operators: Mapping[str, str]) -> Iterator[str]:
        """Yield a warning for each operator whose name is also used by another operator, or is shadowed by a class."""
        names = Names(self._files.values(), self._libraries)
        for name in operators:
            if len(holders := self.holders(name)) < 2:
                continue
            nearest = [file for file in holders if len(file.text.module) == len(holders[0].text.module)]
            rivals = [file.name for file in holders if file in nearest or names.is_operator(name, file)]
            if len(rivals) > 1:
                effect = f"use the one in {rivals[0]}" if len(nearest) == 1 else "fail"
                yield f"{name} is defined in {' and '.join(rivals)}, so runs of that name {effect}: rename one"

    def hints(self) -> dict[str, str]:
        """Return an "add @dida.operator" message for up to `MAX_HINTS` undecorated public functions, by name."""
        plain = ((name, file.name) for file in self._files.values() for name in file.undecorated)
        return {
            name: f"{name} in {file} is not an operator: add @dida.operator" for name, file in islice(plain, MAX_HINTS)
        }

    def details(self, operators: Mapping[str, str]) -> dict[str, dict[str, Any]]:
        """Return the signature, summary and schemas of each given operator that is a function.

        An operator that cannot be loaded gets `{"problem": reason}` instead. This imports the operators' files, without
        rescanning the folder.
        """
        found = {}
        for name in [name for name, file in operators.items() if self._files[file].classes[name].lines]:
            try:
                if isinstance(target := self.find(name, rescan=False), Definition):
                    found[name] = target.describe()
            except LoadingError as problem:
                found[name] = {"problem": str(problem)}
        return found

    def broken(self) -> dict[str, str]:
        """Return the names of classes in files that can't be compiled, each with its file and the reason."""
        return {
            name: f"{file.name} {file.problem}"
            for file in self._files.values()
            if file.problem
            for name in file.mentioned
        }

    def specs(self, operators: Mapping[str, str]) -> dict[str, TaskSpec]:
        """Return each operator's spec: from the imported object if that is up to date, or else from its source."""
        names, specs = Names(self._files.values()), {}
        for name, file in operators.items():
            if name in self._found:
                specs[name] = spec_of(self._found[name][0])
                continue
            spec = replace(self._files[file].classes[name].spec, engine=names.engine_of(name, self._files[file]))
            problem = f"{file} takes too long to import" if file in self._importing else self._problems.get(name)
            specs[name] = with_problem(spec, problem) if problem and not spec.is_complete else spec
        return specs

    def complete(self, names: Iterable[str], crashes: Mapping[str, str] = MappingProxyType({})) -> None:
        """Import the named operators, so that `specs` can report their full options or their import errors.

        The folder is not rescanned first. Operators in `crashes` are skipped, because a trial import of them has
        crashed or hung. `crashes` maps their names to that error.
        """
        problems = dict(crashes)
        for name in names:
            files = {file.name for file in self.holders(name)}
            if name in crashes or files & self._importing:
                continue
            self._importing |= files
            try:
                self.find(name, rescan=False)
            except LoadingError as problem:
                problems[name] = str(problem)
            finally:
                self._importing -= files
        self._problems = problems

    def sources(self, name: str) -> dict[str, bytes]:
        """Return the contents of the files that a loaded operator needs, by file name.

        These are the operator's own file, and the files of the folder that it may import.
        """
        self.scan()
        modules = {file.text.module: file for file in self._files.values()}
        found: dict[str, bytes] = {}
        waiting = [self.module_of(name)]
        for module in waiting:
            if module[-1:] == ("*",):
                waiting += [each for each in modules if each[:-1] == module[:-1]]
            file = modules.get(module)
            if file is not None and file.name not in found:
                found[file.name] = file.text.content
                waiting += file.needs
            waiting += [module[:-1]] if len(module) > 1 else []
        for module in sorted(set(waiting) - set(modules) - {()}, key=len, reverse=True):
            prefix = "/".join((*module, ""))
            if os.path.join(self._root, *module) in self._folders and not any(n.startswith(prefix) for n in found):
                found[f"{prefix}__init__.py"] = b""  # only a file makes the directory exist there
        return found

    def defined(self) -> list[str]:
        """Return the names of the top-level classes and operator functions, even in files that cannot be parsed.

        They come from the last scan, so that they agree with `operators`.
        """
        return [name for file in self._files.values() for name in file.classes]

    def module_of(self, name: str) -> Parts:
        """Return the module from which a class was loaded; empty if it is not known any more."""
        found = self._found.get(name)
        return found[1].module if found is not None else ()

    def scan(self) -> None:
        """Rescan the folder, and forget the modules and operators whose files have changed."""
        folders: dict[str, Stamp] = {}
        files: dict[str, Outline] = {}
        waiting: list[Parts] = [()]
        for parts in waiting:
            path = os.path.join(self._root, *parts)
            try:
                stamp = stamp_of(os.stat(path))
                with os.scandir(path) as entries:
                    found = sorted(entries, key=lambda entry: entry.name)
            except OSError as problem:
                if problem.errno in RESOURCE_ERRNOS:
                    raise
                if parts:
                    continue  # it has just been removed
                why = (problem.strerror or "can't be read").lower()
                raise FolderMissing(f"operators folder {self.path}: {why}: name another with --operators") from None
            if any(entry.name == "pyvenv.cfg" for entry in found):
                continue  # a virtual environment
            folders[path] = stamp
            for entry in found:
                if entry.name[0] == "." or entry.name == "__pycache__":
                    continue
                if entry.name.endswith(".py") and len(files) < MAX_FILES:
                    self._look(entry, parts, files)
                elif entry.is_dir(follow_symlinks=False) and len(waiting) < MAX_FILES:
                    waiting.append((*parts, entry.name))
        self._folders, self._files, self._index = folders, files, None
        packages.forget_stale(self._root)
        self._found = {name: found for name, found in self._found.items() if packages.is_current(found[1])}

    def _look(self, entry: os.DirEntry[str], parts: Parts, files: dict[str, Outline]) -> None:
        """Add a file's outline to `files`, reusing the previous one if the file has not changed."""
        name = "/".join((*parts, entry.name))
        try:
            if entry.is_symlink() and not packages.is_within(entry.path, self._root):
                return
            old = self._files.get(name)
            if old is not None and old.text.stamp == stamp_of(entry.stat()):
                files[name] = old
            elif entry.is_file():
                package = bool(parts) and entry.name == "__init__.py"
                module = parts if package else (*parts, entry.name.removesuffix(".py"))
                files[name] = Outline(name, Text.read(entry.path, module, package))
        except OSError as problem:
            if problem.errno in RESOURCE_ERRNOS:
                raise

    def _unread_files_note(self) -> str:
        broken = [f"{file.name} {file.problem}" for file in self._files.values() if file.problem]
        if broken:
            return f"; not readable: {', '.join(broken)}"
        return f"; only the nearest {MAX_FILES} files are read" if len(self._files) >= MAX_FILES else ""


def load(folder: str, module: Parts, name: str) -> tuple[Target, Loader]:
    """Import a module of `folder`, an absolute path, and return its operator `name` and the module's loader."""
    path = os.path.join(folder, *module)
    try:
        found = import_module(packages.name_of(folder, module))
    except BaseException as problem:  # it is the author's code: SystemExit, too
        if isinstance(problem, OSError) and problem.errno in RESOURCE_ERRNOS:
            raise
        raise BrokenFile(_where(problem, folder, path)) from None
    loader = packages.loader_of(found)
    assert loader is not None
    if loader.indexed_names != len(vars(found)):  # once for each import, unless the module adds names later
        _refuse_marks(found, loader)
        loader.definitions, loader.indexed_names = definitions_in(found), len(vars(found))
    definition = loader.definitions.get(name)
    if definition is not None:
        try:
            return definition.checked(), loader
        except UserError as problem:
            raise NoOperator(f"{loader.path}: {problem}") from None
    return checked(getattr(found, name, None), name, loader.path), loader


def _refuse_marks(module: ModuleType, loader: Loader) -> None:
    functions = [each for each in list(vars(module).values()) if type(each) is FunctionType]
    for mark, decorator in MARKS.items():
        if any(mark in vars(each) for each in functions):
            raise BrokenFile(f"{loader.path} has a {decorator}, which needs {APP} in dida.toml: {USE_APP}")


def _where(problem: BaseException, folder: str, path: str) -> str:
    """Format an import error, with the operator file and the line at which it occurred."""
    lines = [
        (frame.filename, frame.lineno)
        for frame in traceback.extract_tb(problem.__traceback__)
        if frame.filename.startswith(os.path.join(folder, ""))
    ]
    described = raised(problem)
    text = f"{type(problem).__name__}: {described.text}".replace(packages.name_of(folder) + ".", "")
    if LOADED_TWICE.search(text) and not isinstance(problem, SyntaxError):
        text += f" (a folder's files may be loaded twice in one process, which {APP} in dida.toml avoids: {USE_APP})"
    by = f" (imported by {lines[0][0]} line {lines[0][1]})" if lines else ""
    if isinstance(problem, SyntaxError) and (problem.filename or "").startswith(os.path.join(folder, "")):
        at = f"line {problem.lineno}: " if problem.lineno else ""
        return f"{problem.filename} {at}{problem.msg}{by}"
    if not lines:
        return f"{path}.py {text}"
    file, line = lines[-1]
    return f"{file} line {line}: {text}{by if file != lines[0][0] else ''}"


def checked(kind: object, name: str, path: str) -> type[Any]:
    """Return `kind` if it is a valid operator class, or else raise NoOperator."""
    if not isinstance(kind, type):
        hint = ": give dida.operator its name= as a string literal" if hasattr(kind, "__dida__") else ""
        raise NoOperator(f"{name} in {path} is not a class{hint}")
    for method, arguments in METHODS.items():
        function = getattr(kind, method, None)
        if not callable(function):
            raise NoOperator(f"{name} in {path} is not an operator: it has no method {method}")
        try:
            signature_of(function).bind(None, *arguments)
        except TypeError:
            expected = "(self, storage)" if len(arguments) == 1 else "(self, meta, input, previous_output)"
            raise NoOperator(f"{name} in {path} is not an operator: write {method}{expected}") from None
        except ValueError:
            continue  # a callable without a signature
    return kind
