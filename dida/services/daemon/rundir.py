"""Resolves relative paths under `twistd --rundir`.

twistd changes the directory only after it has made the service. So most options' paths are relative to the directory
where the command was typed, and only some to `--rundir`. Existing data depends on which, so each option keeps its
meaning, with a warning.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dida.errors import UserError
from dida.services.node_setup.stock import stock_folder


class RunDirectory:
    """The working directory that twistd's options give a service. Raises UserError if it is missing."""

    def __init__(self, twistd: Mapping[str, Any], warn: Callable[[str], None]) -> None:
        self.path = Path(twistd.get("rundir") or os.curdir)
        self._warn = warn
        self.is_elsewhere = False
        if self.path != Path():
            if not os.path.isdir(self.path):
                raise UserError(f"--rundir {self.path}: no such folder")
            self.is_elsewhere = not twistd.get("chroot") and os.path.realpath(self.path) != os.getcwd()

    def note_outside(self, option: str, path: str | None) -> None:
        """Warn if an option's relative path is resolved against the shell's directory, despite `--rundir`."""
        if path and not self._note_tilde(option, str(path)) and self._is_ambiguous(path):
            self._warn(f"--{option} {path} means {os.path.abspath(path)}, despite --rundir: give an absolute path")

    def resolve(self, option: str, path: str) -> str:
        """Resolve an option's relative path against `--rundir`, with a warning if that changes its meaning."""
        self._note_tilde(option, path)
        if not self._is_ambiguous(path):
            return path
        inside = str(self.path.resolve() / path)
        self._warn(f"--{option} {path} means {inside}, because of --rundir: give an absolute path")
        return inside

    def find(self, option: str, folder: str) -> str:
        """Resolve an input folder against `--rundir`, or against the shell's directory if it exists only there."""
        if self._is_ambiguous(folder) and not os.path.isdir(self.path / folder) and os.path.isdir(folder):
            self.note_outside(option, folder)
            return os.path.abspath(folder)
        return self.resolve(option, folder)

    def default_folder(self, name: str) -> str:
        """Return the path of the default `operators` or `pmscripts` folder.

        It is looked for in `--rundir`, then in the shell's directory, and then among the folders bundled with DIDA.
        """
        if not self.is_elsewhere:
            return stock_folder(name)
        inside = self.path.resolve() / name
        return str(inside) if os.path.isdir(inside) else os.path.abspath(stock_folder(name))

    def _note_tilde(self, option: str, path: str) -> bool:
        """Warn and return True if a path begins with a tilde, which no shell expands in `--data=~/data`."""
        if has_tilde := path.startswith("~"):
            self._warn(f"--{option} {path} is a relative path, and not in a home directory: give an absolute path")
        return has_tilde

    def _is_ambiguous(self, path: str) -> bool:
        return self.is_elsewhere and not os.path.isabs(path) and "://" not in path and path != "-"
