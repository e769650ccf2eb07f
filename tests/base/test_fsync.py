"""Syncing files and paths. F_FULLFSYNC is imitated, since only macOS has it."""

import errno
import fcntl
import os
from contextlib import nullcontext

import pytest

from dida.base import fsync
from dida.base.fsync import sync_file, sync_parents


@pytest.mark.parametrize(("error", "expected"), [(0, [51]), (errno.ENOTSUP, [51, "fsync"]), (errno.EIO, [51])])
def test_full_sync(error, expected, monkeypatch):
    """`fsync` replaces it where it is unsupported, but never hides a disk error."""
    calls = []

    def control(descriptor, command):
        calls.append(command)
        if error:
            raise OSError(error, "")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("fsync"))
    with pytest.raises(OSError) if error == errno.EIO else nullcontext():
        sync_file(0)
    assert calls == expected


@pytest.mark.parametrize("error", [errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL, errno.ENOTSUP, errno.EIO])
def test_the_real_parents_are_synced_up_to_the_mount_point(error, tmp_path, monkeypatch):
    """One that cannot be read or synced is skipped, but a disk error is not hidden."""
    mount = tmp_path.resolve() / "mount"
    (mount / "unreadable" / "data").mkdir(parents=True)
    (tmp_path / "link").symlink_to(mount / "unreadable" / "data")
    synced = []

    def sync_folder(path):
        if path.endswith("unreadable"):
            raise OSError(error, "")
        synced.append(path)

    monkeypatch.setattr(fsync, "sync_folder", sync_folder)
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(mount))
    with pytest.raises(OSError) if error == errno.EIO else nullcontext():
        sync_parents(tmp_path / "link")
    assert synced == ([] if error == errno.EIO else [str(mount)])
