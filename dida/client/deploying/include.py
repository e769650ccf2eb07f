"""The `include` setting of `[app]`: patterns for files that are deployed even if git ignores them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from dida.client.deploying.git_patterns import Pattern, parse
from dida.errors import BadRequest
from dida.protocols.wire.app import APP


class Include:
    """The parsed `include` patterns. Its methods take paths relative to the project's directory `base`.

    Creating it raises BadRequest for an invalid pattern.
    """

    def __init__(self, texts: Iterable[str], base: str = ".") -> None:
        self._prefix = "" if base == "." else f"{base}/"
        self._patterns = [(text, _parsed(text)) for text in texts]

    def verdict(self, name: str, is_directory: bool) -> bool | None:
        """Return whether a path is to be shipped, by the last pattern that covers it; None if none does."""
        for _, pattern in reversed(self._patterns):
            if _covers(pattern, self._prefix + name, is_directory):
                return not pattern.negated
        return None

    def may_reach(self, directory: str) -> bool:
        """Return False if nothing in a directory can be included."""
        directory = self._prefix + directory
        prefixes = (pattern.prefix for _, pattern in self._patterns if not pattern.negated)
        return any(f"{directory}/".startswith(each) or each.startswith(f"{directory}/") for each in prefixes)

    def unmatched(self, files: Collection[str]) -> list[str]:
        """Return the patterns that include none of these files."""
        files = [self._prefix + name for name in files]
        return [
            text
            for text, pattern in self._patterns
            if not pattern.negated and not any(_covers(pattern, name, is_directory=False) for name in files)
        ]


def _parsed(text: str) -> Pattern:
    if ".." in text.removeprefix("!").split("/"):
        raise BadRequest(f"{APP} include: {text!r} leaves the project, so it cannot be shipped: move it inside")
    pattern = parse(re.sub(r"^(!?)\./", r"\1/", text))
    if pattern is None:
        raise BadRequest(f"{APP} include: {text!r} is not a pattern: write it as in .gitignore, such as *.mo")
    return pattern


def _covers(pattern: Pattern, name: str, is_directory: bool) -> bool:
    """Return True if a pattern matches a path or one of its parents."""
    parents = PurePosixPath(name).parents[:-1]
    return pattern.matches(name, is_directory) or any(pattern.matches(str(each), True) for each in parents)
