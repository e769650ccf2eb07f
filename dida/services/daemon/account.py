"""Supports `twistd --uid`, by acting as that account before twistd has switched to it.

twistd switches only after a service is made, and has opened its files.
"""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import dida
from dida.base.file_modes import PRIVATE_DIRECTORY
from dida.base.ownership import Owner, is_root, make_directory
from dida.errors import UserError

PYTHON_CHECK_SECONDS = 10.0


def account_of(twistd: Mapping[str, Any]) -> Owner | None:
    """Return the account to which root will switch, if any. Raises UserError."""
    uid, gid = twistd.get("uid"), twistd.get("gid")
    if not uid or not is_root():
        return None
    try:
        entry = pwd.getpwuid(uid)
    except (KeyError, OverflowError):
        raise UserError(f"--uid {uid}: there is no such account: create it, or name another") from None
    return Owner(uid, entry.pw_gid if gid is None else gid)


@contextmanager
def acting_as(account: Owner | None) -> Iterator[None]:
    """Run a block with the account's permissions, so that it owns what the block creates. Raises UserError."""
    with ExitStack() as stack:
        if account is not None:
            groups, gid = os.getgroups(), os.getegid()
            try:
                os.initgroups(pwd.getpwuid(account.uid).pw_name, account.gid)
                stack.callback(os.setgroups, groups)
                os.setegid(account.gid)
                stack.callback(os.setegid, gid)
                os.seteuid(account.uid)
                stack.callback(os.seteuid, 0)
            except OSError as problem:
                raise UserError(f"cannot switch to --uid {account.uid}: {(problem.strerror or '').lower()}") from None
        yield


def provide_directory(path: str, account: Owner, mode: int = PRIVATE_DIRECTORY) -> str:
    """Create a directory for the account unless it exists. Return why the account cannot use it, or ""."""
    with suppress(OSError):  # it is reported below
        make_directory(path, mode, parents=True, owner=account)
    path = os.path.realpath(path)
    with acting_as(account):
        with suppress(OSError):  # root may have fewer rights than the account, as on NFS
            make_directory(path, mode, parents=True)
        if not os.path.isdir(path):
            return f"--uid {account.uid} cannot reach a directory at {path}: check those above it, or name another"
        if not os.access(path, os.W_OK | os.X_OK, effective_ids=True):
            return f"--uid {account.uid} cannot write in {path}: run chown -R {account.uid} on it, or name another"
    return ""


def python_problem(account: Owner) -> str:
    """Return why the account cannot start DIDA's child processes, or an empty string. Raises UserError.

    This starts a trial process, because the interpreter's file mode is not enough to tell. Python must also be able to
    read its libraries, and Linux capabilities may apply.

    The result is also empty if the trial shows nothing, as when it times out.
    """
    with acting_as(account):
        groups = os.getgroups()
    installation = str(Path(dida.__file__).parent.parent)
    python = sys.executable
    if os.path.islink(python):
        python += f" (a link to {os.path.realpath(python)})"

    try:
        subprocess.run(
            [sys.executable, "-B", "-P", "-c", "import dida.errors"],
            user=account.uid,
            group=account.gid,
            extra_groups=groups,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([installation, *sys.path])},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PYTHON_CHECK_SECONDS,
            check=True,
        )
    except PermissionError:
        return f"--uid {account.uid} cannot run {python}"
    except subprocess.CalledProcessError:
        return f"--uid {account.uid} cannot run {python} with DIDA from {installation}"
    except (OSError, subprocess.TimeoutExpired):
        pass  # an overloaded machine says nothing about the account
    return ""


def has_files_of_root(path: str) -> bool:
    """Return True if root owns a regular file directly in this directory."""
    with suppress(OSError), os.scandir(path) as entries:
        return any(entry.is_file(follow_symlinks=False) and entry.stat().st_uid == 0 for entry in entries)
    return False
