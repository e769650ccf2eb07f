"""Reads the source files for the tests that check rules about them."""

from __future__ import annotations

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = sorted(
    path
    for pattern in ("dida/**/*.py", "operators/*.py", "twisted/plugins/*.py", "tools/sweeps/simulator/*.py")
    for path in ROOT.glob(pattern)
)


def name_of(path: Path) -> str:
    """The module that a file is."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def mentioning(pattern: str, paths: list[Path] = SOURCES) -> list[Path]:
    """Return the source files whose text matches. Parsing all of them takes seconds."""
    return [path for path in paths if re.search(pattern, path.read_text())]


def violations(rule, paths):
    """Return what a rule objects to, by module."""
    found = {}
    for path in paths:
        try:
            rule(name_of(path), ast.parse(path.read_text()))
        except AssertionError as problem:
            found[name_of(path)] = str(problem)
    return found
