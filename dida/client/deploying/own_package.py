"""Recognizes the project's own package, which `pip freeze` lists among the libraries once it is installed."""

from __future__ import annotations

import os
import re
import tomllib
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

from packaging.utils import canonicalize_name

from dida.base.text import decode_text

_EDITABLE = r"(?:-e|--editable)[=\s]*"
_CHECKOUT = re.compile(rf"{_EDITABLE}\w+\+\S+[#&]egg=([\w.-]+)(?:[\[&]\S*)?")
_DIRECTORY = re.compile(rf"(?:{_EDITABLE})?(?:[\w.-]+(?:\[.*\])?\s*@\s*)?(?:file://(/[^#]*)(?:#.*)?|(/.*))")


def project_name(folder: Path) -> str:
    """Return the name in a project's pyproject.toml as a module's name; empty if there is none."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        table = tomllib.loads((folder / "pyproject.toml").read_text())
        return re.sub(r"[-.]", "_", (table.get("project") or table["tool"]["poetry"])["name"]).lower()
    return ""


def with_project_as_dot(requirements: bytes, name: str, project: Path) -> bytes:
    """Return the content of a requirements file, with `.` in place of the lines that point to the project itself.

    Such a line has the project's absolute path, or an editable checkout of it. Workers skip a line that is just `.`.
    They would otherwise look for the project's path on their own machine, or clone an older commit. `name` is the
    file's name, for use in messages. Raises UserError.
    """
    lines = decode_text(requirements, name).splitlines()
    changed = ["." if _is_project(re.sub(r"\s#.*", "", line).strip(), project) else line for line in lines]
    return requirements if changed == lines else "\n".join([*changed, ""]).encode()


def _is_project(line: str, project: Path) -> bool:
    if checkout := _CHECKOUT.fullmatch(line):
        return canonicalize_name(checkout[1]) == canonicalize_name(project_name(project))
    with suppress(OSError, ValueError):
        if directory := _DIRECTORY.fullmatch(line):
            return os.path.samefile(directory[2] or unquote(directory[1]), project)
    return False
