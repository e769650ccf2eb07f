"""Copies restored data into place, where it gets the owner that `dida.base.ownership` gives new files."""

from __future__ import annotations

import os
import shutil
import stat
from functools import partial
from pathlib import Path

from dida.base.ownership import Owner, is_for_another_account, make_new_directory, open_file, open_source


def copy_file(source: Path, target: Path, mode: int) -> None:
    """Copy the content of a file. If `target` is new, it is created with the permissions `mode`."""
    reader = open_source if is_for_another_account(target) else None
    with open(source, "rb", opener=reader) as old, open(target, "wb", opener=partial(open_file, mode=mode)) as new:
        shutil.copyfileobj(old, new)


def move_tree(source: Path, target: Path, owner: Owner | None) -> None:
    """Move a file or directory, like `shutil.move`.

    A move to another disk makes a copy. If this process is root, it tries to make `owner` the owner of a copied
    directory. A single file gets the owner of the destination directory instead. So does a directory if `owner` is
    None.
    """
    if not is_for_another_account(target, owner):
        shutil.move(source, target)
        return
    try:
        os.rename(source, target)
    except OSError:
        _copy_tree(source, target, owner)
        shutil.rmtree(source, ignore_errors=True)


def _copy_tree(source: Path, target: Path, owner: Owner | None = None) -> None:
    found = source.lstat()
    mode = found.st_mode & 0o777
    if stat.S_ISDIR(found.st_mode):
        make_new_directory(target, mode, owner)
        for entry in source.iterdir():
            _copy_tree(entry, target / entry.name)
    else:
        copy_file(source, target, mode)
