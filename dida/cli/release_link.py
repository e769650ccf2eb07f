"""Finds the link, such as `current`, through which the shell has entered a release's directory."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple


class ReleaseLink(NamedTuple):
    """A symbolic link, and the release directory to which it currently points."""

    path: Path
    release: Path

    def holds(self, place: str) -> bool:
        """Return True if a path is inside the release directory, and so stays behind when the link moves."""
        return Path(place).expanduser().resolve().is_relative_to(self.release)

    def through(self, place: str) -> str:
        """Rewrite an absolute path inside the release directory to go through the link. Return others unchanged."""
        if not Path(place).is_relative_to(self.release):
            return place
        return str(self.path / Path(place).relative_to(self.release))


def release_link() -> ReleaseLink | None:
    """Return the last symbolic link in the working directory's path, or None.

    The path comes from the variable PWD, since the kernel reports it with the links resolved.
    """
    entered = Path(os.environ.get("PWD", ""))
    if not entered.is_absolute() or ".." in entered.parts or os.path.realpath(entered) != os.getcwd():
        return None
    for path in (entered, *entered.parents):
        if path.is_symlink():
            return ReleaseLink(path, path.resolve())
    return None
