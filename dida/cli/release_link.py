"""Finds the link, such as `current`, through which the shell has entered a release's directory."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple


class ReleaseLink(NamedTuple):
    """A symbolic link, and the directory to which it leads at present."""

    path: Path
    release: Path

    def holds(self, place: str) -> bool:
        """Return True if a file or directory stays behind when the link moves."""
        return Path(place).expanduser().resolve().is_relative_to(self.release)

    def through(self, place: str) -> str:
        """Return an absolute path by way of the link, if it lies in the release."""
        if not Path(place).is_relative_to(self.release):
            return place
        return str(self.path / Path(place).relative_to(self.release))


def release_link() -> ReleaseLink | None:
    """Return the last link in the working directory's path. Only PWD has it, since the kernel resolves links."""
    entered = Path(os.environ.get("PWD", ""))
    if not entered.is_absolute() or ".." in entered.parts or os.path.realpath(entered) != os.getcwd():
        return None
    for path in (entered, *entered.parents):
        if path.is_symlink():
            return ReleaseLink(path, path.resolve())
    return None
