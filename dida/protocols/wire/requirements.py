"""Reads an application's requirements file, with the files that it includes.

The client does so to learn which files to ship, and the worker to give its installer a list that means the same to pip
and uv. Source: https://pip.pypa.io/en/stable/reference/requirements-file-format/
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Literal
from urllib.parse import unquote

from msgspec import Struct
from msgspec.structs import replace
from packaging import utils
from packaging.requirements import InvalidRequirement, Requirement

from dida.base.text import decode_text
from dida.errors import BadRequest, UserError
from dida.protocols.wire.app import APP

PACKAGE_SUFFIXES = (".whl", ".tar.gz", ".tgz", ".zip")
MAX_FILES = 100
"""The most requirements files that are read when files include other files."""
_OPTION = re.compile(r"(--[a-z-]+|-[a-z])[=\s]*(.*)")
_ONE_OPTION = re.compile(r"""(?:-e|--editable).*|-(?:"[^"]*"|'[^']*'|\S|\s+(?![\s-]))*""")
"""Matches an option with its value. All that follows `--editable` belongs to that package."""
_SHORT = {"-r": "--requirement", "-c": "--constraint", "-f": "--find-links", "-e": "--editable"}
_LOCATION = re.compile(r"(?:([\w.-]+)\s*(\[[^\]]*\])?\s*@\s*)?(.+?)(\[[^\]]*\])?((?:\s*;\s|\s+;|\s+--).*)?")
"""Matches pip's nonstandard forms of a path or a URL. Its groups are name, extras, location, extras, and the rest."""


class Line(Struct, frozen=True):
    """One requirement, constraint or option."""

    file: str
    number: int
    text: str
    """The line as it is passed to the installer. A `links` line is rebuilt from `path` instead.

    The installer runs in a directory that has the project's file or folder named by `path`.
    """
    constraint: bool
    kind: Literal["option", "package", "links"] = "option"
    """What the line holds. `links` is `--find-links` with a directory of the project."""
    name: str = ""
    """The normalized name of the package, or empty if the line does not show it."""
    pinned: bool = False
    path: str = ""
    """The file or directory of the project that the line refers to, if any."""

    @property
    def place(self) -> str:
        """The file name and line number, for messages."""
        return f"{self.file} line {self.number}"

    def needs(self, file: str) -> bool:
        """Return True if the installer may read that file of the project for this line."""
        if self.kind == "links":
            return (posixpath.dirname(file) or ".") == self.path and file.endswith(PACKAGE_SUFFIXES)
        return bool(self.path) and f"{file}/".startswith(f"{self.path}/")


class Requirements:
    """The parsed requirements file `name`, with the files that it includes. Raises BadRequest.

    The callbacks `read` and `exists` take a path within the project. `read` returns None if the path is not a file.
    `release` is the worker's DIDA version, which is used for `warnings`.
    """

    def __init__(
        self, name: str, read: Callable[[str], bytes | None], exists: Callable[[str], bool], release: str = ""
    ) -> None:
        self.name = name
        self.lines: list[Line] = []
        self.warnings: list[str] = []
        self._release = release
        self._read = read
        self._exists = exists
        self._included: set[tuple[str, bool]] = set()
        if name.endswith(".toml") or posixpath.basename(name) in ("uv.lock", "poetry.lock", "pdm.lock", "Pipfile.lock"):
            raise BadRequest(f"{APP} requirements: {name} is not in pip's format: export a requirements.txt from it")
        self._include(name, False, f"{APP} requirements")

    def _include(self, file: str, constraint: bool, place: str) -> None:
        if (file, constraint) in self._included:
            return
        if len(self._included) >= MAX_FILES:
            raise BadRequest(f"{place}: more than {MAX_FILES} files are included: merge them")
        self._included.add((file, constraint))
        if (content := self._read(_inside(file, place))) is None:
            raise BadRequest(f"{place}: there is no file {file}")
        try:
            text = decode_text(content, file)
        except UserError as problem:
            raise BadRequest(*problem.words) from None
        for number, each in _logical_lines(text):
            for part in _separated(each):
                self._take(Line(file, number, part, constraint))

    def _take(self, line: Line) -> None:
        if (found := _OPTION.fullmatch(line.text)) is None:
            self._take_package(line)
            return
        option, value = _SHORT.get(found[1], found[1]), re.sub(r"""^(["'])(.*)\1$""", r"\2", found[2])
        value = value.replace("\\ ", " ")
        beside = posixpath.normpath(posixpath.join(posixpath.dirname(line.file), value))
        if option in ("--requirement", "--constraint"):
            if _relative(value) is None:
                raise BadRequest(f"{line.place}: the included file is not in the project: copy it there")
            self._include(beside, line.constraint or option == "--constraint", line.place)
        elif option == "--editable":
            self._take_package(replace(line, text=value))
        elif option == "--find-links" and (path := _relative(value)) is not None:
            self.lines.append(replace(line, kind="links", path=self._located(line, beside, path)))
        else:
            self.lines.append(line)

    def _take_package(self, line: Line) -> None:
        line = replace(line, kind="package")
        location = _LOCATION.fullmatch(line.text)
        name, version = _name_and_version(line.text)
        if name:
            line = replace(line, name=name, pinned=bool(version))
            if name == "dida" and version and version != self._release:
                self.warnings.append(f"{line.place} is skipped: deployments use their worker's DIDA, {self._release}")
        elif location and ("/" in location[3] or location[3][0] == "." or location[3].endswith(PACKAGE_SUFFIXES)):
            line = self._with_location(line, location)
        else:
            raise BadRequest(f"{line.place}: this is not a requirement: write NAME==VERSION")
        if line.path == ".":
            self.warnings.append(f"{line.place} is skipped, as the project is shipped: list its dependencies instead")
        elif line.name != "dida":
            self.lines.append(line)

    def _with_location(self, line: Line, found: re.Match[str]) -> Line:
        name, extras, location, rest = found[1], found[2] or found[4] or "", found[3], found[5] or ""
        line = replace(line, name=utils.canonicalize_name(name or _name_at(location)))
        if (path := _relative(location)) is None:
            if location.startswith("git+") and not re.search("@[0-9a-f]{40}", location) and line.name != "dida":
                self.warnings.append(f"{line.place} names no commit, so machines may differ: add @COMMIT")
            return line
        if line.name == "dida":
            return line
        path = self._located(line, path, posixpath.join(posixpath.dirname(line.file), path))
        return replace(line, text=f"./{path}{extras}{rest}", path=path)

    def _located(self, line: Line, *paths: str) -> str:
        """Return the first of the paths that exists."""
        candidates = [posixpath.normpath(each) for each in paths]
        for each in candidates:
            if each == "." or (not is_outside(each) and self._exists(each)):
                return each
        raise BadRequest(f"{line.place}: {_inside(candidates[0], line.place)} is missing or empty")


def _separated(text: str) -> list[str]:
    """Split a line of options into single options, since uv accepts only one per line. Other lines stay whole."""
    if not text.startswith("-"):
        return [text]
    options = _ONE_OPTION.findall(text)
    # On a line of its own, --index-url makes pip forget the extra indexes before it.
    return sorted(options, key=lambda option: not option.startswith(("-i", "--index-url")))


def _name_and_version(text: str) -> tuple[str, str]:
    """Return the name of a package from an index, and its version if that is pinned. A path or a URL has neither."""
    text = re.split(r"\s--", text)[0]
    try:
        requirement = Requirement(text)
        pins = [each.version for each in requirement.specifier if each.operator in ("==", "===")]
    except InvalidRequirement:  # installers also take ${VERSION}, and forms from before the standard such as >=1.*
        head, *rest = re.split(r"[\s(]*(?=[<>;]|[=!~]=)", text, maxsplit=1)
        try:
            requirement = Requirement(head)
        except InvalidRequirement:
            return "", ""
        pins = re.findall(r"===?\s*([^\s,)]+)", "".join(rest).partition(";")[0])
    if requirement.url or requirement.name.endswith(PACKAGE_SUFFIXES):
        return "", ""
    return utils.canonicalize_name(requirement.name), next((each for each in pins if "*" not in each), "")


def _name_at(location: str) -> str:
    """Return the package name that a path or a URL reveals, or an empty string if it reveals none."""
    egg = re.search(r"[#&]egg=([\w.-]+)", location)
    if egg:
        return egg[1]
    file = unquote(posixpath.basename(location.partition("#")[0]))
    with suppress(ValueError):
        return (utils.parse_wheel_filename if file.endswith(".whl") else utils.parse_sdist_filename)(file)[0]
    return "dida" if re.search(r"/dida(?:\.git)?(?:@.*)?$", location) else ""


def is_outside(path: str) -> bool:
    """Return True if a normalized path leaves the project."""
    return path.partition("/")[0] in ("", "..")


def _inside(path: str, place: str) -> str:
    if is_outside(path):
        raise BadRequest(f"{place}: {path} is outside the project, so it cannot be shipped: move it inside")
    return path


def _relative(location: str) -> str | None:
    """Return the path of a relative location; None for a URL, or a path on the machine that installs."""
    if local := re.fullmatch(r"(?:file:///?)?\$\{PROJECT_ROOT\}/?([^#]*).*|file:([^/#][^#]*).*", location):
        return unquote(local[1] or local[2] or ".")
    return None if re.match(r"[/~$]|[a-z][a-z0-9+.-]*:", location) else location


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the lines with their continuations and without comments, each with its first number."""
    first, joined = 0, ""
    for number, line in enumerate([*text.splitlines(), ""], 1):
        line = re.sub(r"(^|\s)#.*", "", line)  # noqa: PLW2901
        first, joined = first or number, joined + line.removesuffix("\\")
        if not line.endswith("\\"):
            if joined.strip():
                yield first, joined.strip()
            first, joined = 0, ""
