"""Reads `system-id`, the file with a one-machine system's name and the `.dida` to which that name belongs."""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import unquote_to_bytes

from dida.base.text import decode_text
from dida.errors import UserError
from dida.machine.project.files import StateFolder


def read_id(file: Path) -> tuple[str, Path]:
    """Return the system's name, which is empty if none is stored, and the path of its `.dida`. Raises UserError."""
    name, _, home = text_of(file).strip().partition(" ")
    return name, Path(os.fsdecode(unquote_to_bytes(home)))


def belongs_to_another(directory: Path, folder: Path) -> bool:
    """Return True if the name in `directory` belongs to a `.dida` other than `folder`, which still has it.

    `directory` is a `.dida` or a data directory. Raises UserError.
    """
    name, home = read_id(StateFolder(directory).system_id)
    return bool(name) and home.resolve() != folder.resolve() and read_id(StateFolder(home).system_id) == (name, home)


def text_of(path: Path) -> str:
    """Return the text of a file, or an empty string if it is missing. Raises UserError."""
    try:
        return decode_text(path.read_bytes(), str(path))
    except FileNotFoundError:
        return ""
    except OSError as problem:
        raise UserError(f"cannot read {path}: {problem.strerror}") from None
