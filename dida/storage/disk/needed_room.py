"""The free space that a storage node needs before it starts again, after it had no room to save a losing state.

A node learns that it has lost from the last part of the group's snapshot, when the other parts are in its log. Each
further attempt would add them again, so none is made until it can succeed. The amount is in the name of an empty file,
which even a full disk takes.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from math import ceil
from pathlib import Path

from dida.base.file_modes import PRIVATE_FILE
from dida.base.ownership import make_empty_file
from dida.errors import UserError
from dida.storage.disk.folder import sync_folder
from dida.storage.disk.writer import RESERVE, reserve_size

MIB = 2**20
MARKER = re.compile(r"needs-([0-9]+)-MiB")


def require_room(folder: Path, size: int) -> str:
    """Refuse further starts until `size` bytes can be written. Return the shortage in words, or "" if none is known."""
    shortage = ""
    with suppress(OSError):  # the node is about to exit because of its disk
        if not (folder / RESERVE).exists():
            size += 2 * reserve_size(folder)  # it joins no group before that is free
        needed_mib = ceil(size / MIB)
        if shortage := _shortage(folder, needed_mib):
            make_empty_file(folder / f"needs-{needed_mib}-MiB", PRIVATE_FILE)
            sync_folder(folder)
    return shortage


def check_room(folder: Path) -> None:
    """Raise UserError if the required room is still lacking, and otherwise lift the requirement. Raises OSError."""
    for file in folder.iterdir():
        if marker := MARKER.fullmatch(file.name):
            if shortage := _shortage(folder, int(marker[1])):
                problem = f"this node must save the updates that its group lacks, so {shortage}"
                raise UserError(f"{problem}: make room there, or delete {file} to try anyway")
            file.unlink()


def _shortage(folder: Path, needed_mib: int) -> str:
    space = os.statvfs(folder)
    free_mib = space.f_bavail * space.f_frsize // MIB
    if free_mib >= needed_mib:
        return ""
    return f"it needs {needed_mib:,} MiB free in {folder}, which has {free_mib:,} MiB"
