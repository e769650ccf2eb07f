"""Applies `.gitignore` files as git does, without git. Source: https://git-scm.com/docs/gitignore"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from attrs import frozen

from dida.base.text import decode_text
from dida.client.deploying.git_patterns import Pattern, parse


@frozen
class Rule:
    """A pattern of a `.gitignore`, with its file and line number."""

    file: Path
    line: int
    pattern: Pattern


class GitIgnore:
    """The `.gitignore` rules that apply in a project's directory.

    `project` must be an absolute path. Outside a git repository, the files up to its parent `top` count. The methods
    may raise OSError.
    """

    def __init__(self, project: Path, top: Path | None = None) -> None:
        above = (project, *project.parents)
        self._top = next((each for each in above if os.path.lexists(each / ".git")), top or project)
        self._rules: dict[Path, list[Rule]] = {}
        for directory in above[: above.index(self._top)]:
            while rule := self.rule_for(directory, is_directory=True):  # the project is no part of that repository
                self._rules[rule.file.parent].remove(rule)

    def rule_for(self, path: Path, is_directory: bool) -> Rule | None:
        """Return the rule that ignores a path, or None. This assumes that no parent directory is ignored."""
        for directory in path.parents:
            if directory not in self._rules:
                self._rules[directory] = list(_rules_in(directory / ".gitignore"))
            name = path.relative_to(directory).as_posix() if self._rules[directory] else ""
            for rule in reversed(self._rules[directory]):
                if rule.pattern.matches(name, is_directory):
                    return None if rule.pattern.negated else rule
            if directory == self._top:
                break
        return None


def _rules_in(file: Path) -> Iterator[Rule]:
    text = decode_text(file.read_bytes(), str(file), "surrogateescape") if file.is_file() else ""
    lines = os.fsdecode(text.encode(errors="surrogateescape")).split("\n")
    for number, line in enumerate(lines, 1):
        pattern = parse(line.removesuffix("\r"))
        if pattern is not None:
            yield Rule(file, number, pattern)
