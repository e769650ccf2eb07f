"""Creates files and directories with the right owner when root works in another account's directory.

What root creates there is given to that account if possible, so that the account can still use it. In a shared
directory like /tmp, it stays root's by default. Other users create their files with the plain system calls.

The account can rename entries and plant links while root works. So an owner is changed only through the descriptor of
an entry that was just created, and is taken from the descriptor of the directory that holds the entry.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from dida.base.platforms import WINDOWS

MAX_LINKS = 40
"""The most symbolic links that one path may lead through, as on Linux."""

AnyPath = str | os.PathLike[str]


class Owner(NamedTuple):
    """An account and a group."""

    uid: int
    gid: int


def is_root() -> bool:
    """Return True if this process acts as root."""
    return not WINDOWS and os.geteuid() == 0


def owner_of(path: AnyPath) -> Owner | None:
    """Return the owner of a file or directory. Return None if it is missing or a symbolic link."""
    try:
        found = os.lstat(path)
    except OSError:
        return None
    return None if stat.S_ISLNK(found.st_mode) else Owner(found.st_uid, found.st_gid)


def open_file(path: AnyPath, flags: int, mode: int = 0o666, owner: Owner | None = None) -> int:
    """Open a file like `os.open`. This also works as the `opener` of `open`.

    As root, try to give a new file to `owner`, or by default to the owner of its directory. `owner` is ignored if the
    path to that directory goes through a link that another account controls.
    """
    if not flags & os.O_CREAT or not is_for_another_account(path, owner):
        return os.open(path, flags, mode)

    with _parent_of(path, owner) as (parent, new_owner):
        if os.path.islink(path) and not flags & os.O_EXCL:
            descriptor = _open_link_within_account(path, flags, mode)
            if descriptor is not None:
                return descriptor
        return _open_or_create(parent, Path(path).name or os.curdir, flags, mode, new_owner)


def make_empty_file(path: AnyPath, mode: int = 0o666) -> None:
    """Create or truncate a file, with the owner that `open_file` gives it."""
    os.close(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode))


def open_source(path: str, flags: int) -> int:
    """Open a file that will be copied for another account, and return its descriptor.

    Raises PermissionError if root owns the file and the path goes through a symbolic link that another account
    controls.
    """
    parent, is_redirected = _open_directory(Path(path).parent)
    try:
        descriptor = _open_existing(parent, Path(path).name, flags, 0)
    finally:
        os.close(parent)
    if is_redirected and os.fstat(descriptor).st_uid == 0:
        os.close(descriptor)
        raise PermissionError(errno.EACCES, "another account's link leads to this file: give its real path", path)
    return descriptor


def make_directory(path: AnyPath, mode: int = 0o777, *, parents: bool = False, owner: Owner | None = None) -> None:
    """Create a directory unless it exists. A new one gets its owner as in `make_new_directory`."""
    parent = Path(path).parent
    if parents and parent != Path(path) and not os.path.lexists(parent):
        make_directory(parent, parents=True, owner=owner)
    try:
        make_new_directory(path, mode, owner)
    except OSError:
        if not os.path.isdir(path):
            raise


def make_new_directory(path: AnyPath, mode: int, owner: Owner | None = None) -> None:
    """Create a directory like `os.mkdir`. As root, try to give it to `owner`, or else to its parent's owner.

    `owner` is ignored if the path goes through a link that another account controls.
    """
    if not is_for_another_account(path, owner):
        os.mkdir(path, mode)
        return

    name = Path(path).name
    with _parent_of(path, owner) as (parent, new_owner):
        os.mkdir(name, mode, dir_fd=parent)
        descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
        try:
            if not os.listdir(descriptor):  # otherwise another directory may have been renamed into its place
                _change_owner(descriptor, new_owner, parent, name)
        finally:
            os.close(descriptor)


@contextmanager
def staging_directory(target: Path) -> Iterator[Path]:
    """Yield a temporary directory in which to build a replacement for `target`.

    The directory is next to `target`. As root, try to give it to the owner of `target`, or else of its parent.
    """
    path = target.with_name(f"{target.name}.{os.urandom(6).hex()}")
    make_new_directory(path, stat.S_IRWXU, owner_of(target))
    try:
        yield path
    finally:
        shutil.rmtree(path)


def is_for_another_account(path: AnyPath, owner: Owner | None = None) -> bool:
    """Return True if this process is root, but `owner` or the owner of the directory that holds `path` is not."""
    if not is_root():
        return False
    if owner is not None and owner.uid != 0:
        return True
    try:
        return os.stat(Path(path).parent).st_uid != 0
    except OSError:
        return False  # the caller's own system call reports it


@contextmanager
def _parent_of(path: AnyPath, wanted: Owner | None) -> Iterator[tuple[int, Owner | None]]:
    """Yield a descriptor of the directory that holds `path`, and the owner of a new entry in it."""
    parent = None
    try:
        parent, is_redirected = _open_directory(Path(path).parent)
        found = os.fstat(parent)
        if wanted is not None and not is_redirected:  # with a link, an account could obtain an entry anywhere
            yield parent, wanted
        elif found.st_mode & stat.S_ISVTX:  # it is shared, like /tmp
            yield parent, None
        else:
            yield parent, Owner(found.st_uid, found.st_gid)
    except OSError as problem:
        problem.filename = os.fspath(path)
        raise
    finally:
        if parent is not None:
            os.close(parent)


def _open_directory(path: Path) -> tuple[int, bool]:
    """Open a directory, and return `(descriptor, is_redirected)`.

    `is_redirected` is true if the path goes through a symbolic link that an account other than root controls.
    """
    flags = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW
    names = list(path.parts)
    links = 0
    is_redirected = False
    current = os.open(path.anchor or os.curdir, flags)
    try:
        while names:
            name = names.pop(0)
            found = os.lstat(name, dir_fd=current)
            if stat.S_ISLNK(found.st_mode):
                links += 1
                if links > MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                if found.st_uid != 0 or os.fstat(current).st_uid != 0:
                    is_redirected = True
                names[:0] = Path(os.readlink(name, dir_fd=current)).parts
            else:
                child = os.open(name, flags, dir_fd=current)
                os.close(current)
                current = child
    except OSError:
        os.close(current)
        raise
    return current, is_redirected


def _open_or_create(parent: int, name: str, flags: int, mode: int, owner: Owner | None) -> int:
    try:
        descriptor = os.open(name, flags | os.O_EXCL, mode, dir_fd=parent)
    except FileExistsError:
        if flags & os.O_EXCL:
            raise
        if owner is not None and owner.uid != 0 and os.lstat(name, dir_fd=parent).st_uid == owner.uid:
            flags &= ~os.O_CREAT  # in a directory like /tmp, fs.protected_regular refuses this flag even to root
        return _open_existing(parent, name, flags, mode)
    _change_owner(descriptor, owner, parent, name)
    return descriptor


def _open_link_within_account(link: AnyPath, flags: int, mode: int) -> int | None:
    """Open or create the target of a symbolic link, or return None if that might be unsafe.

    It is safe if the link's owner also owns the target's directory, and so already controls every file there. Root's
    own links also give None, as do links to anything but a regular file.
    """
    account = os.lstat(link).st_uid
    if account == 0 or (os.path.exists(link) and not os.path.isfile(link)):
        return None
    target = Path(os.path.realpath(link))
    with _parent_of(target, None) as (parent, owner):
        if owner is None or owner.uid != account:
            return None
        return _open_or_create(parent, target.name, flags, mode, owner)


def _open_existing(parent: int, name: str, flags: int, mode: int) -> int:
    """Open an existing file in the directory `parent`, but refuse an unsafe symbolic link.

    A link is safe if it belongs to root or to the owner of its target. A link to a FIFO or a character device is safe
    too. Any other link raises PermissionError.
    """
    entry = os.lstat(name, dir_fd=parent)
    if not stat.S_ISLNK(entry.st_mode):
        return os.open(name, flags | os.O_NOFOLLOW, mode, dir_fd=parent)
    if entry.st_uid == 0:
        return os.open(name, flags, mode, dir_fd=parent)

    descriptor = os.open(name, flags & ~(os.O_CREAT | os.O_TRUNC), dir_fd=parent)
    target = os.fstat(descriptor)
    if stat.S_ISFIFO(target.st_mode) or stat.S_ISCHR(target.st_mode):
        return descriptor
    if target.st_uid != entry.st_uid:
        os.close(descriptor)
        raise PermissionError(errno.EACCES, "it is another account's link to a file that is not its own: remove it")
    if flags & os.O_TRUNC:
        os.ftruncate(descriptor, 0)
    return descriptor


def _change_owner(descriptor: int, owner: Owner | None, parent: int, name: str) -> None:
    """Change the owner of a new file or directory, if possible.

    The change is undone if this process would lose access to the file. That happens when root lacks CAP_DAC_OVERRIDE or
    CAP_FOWNER.
    """
    if owner is None or owner.uid == 0:
        return
    created = os.fstat(descriptor)
    with suppress(OSError):  # root may lack the right to change owners, as on NFS
        os.fchown(descriptor, owner.uid, owner.gid)
        with suppress(PermissionError):
            os.utime(descriptor, ns=(created.st_atime_ns, created.st_mtime_ns))  # only a test for CAP_FOWNER
            if os.access(name, os.R_OK | os.W_OK, dir_fd=parent, effective_ids=True):
                return
        os.fchown(descriptor, created.st_uid, created.st_gid)
