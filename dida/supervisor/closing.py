"""Keeps other local user accounts away from the ports and the blob directory of `dida up`."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from dida.base.file_modes import GROUP_DIRECTORY, PRIVATE_DIRECTORY
from dida.base.ownership import make_directory
from dida.base.permissions import CANNOT_IDENTIFY
from dida.errors import UserError
from dida.machine.project.access import CANNOT_ENFORCE, access_rules, must_identify_accounts
from dida.machine.project.config import Project
from dida.protocols.access.socket_owners import can_identify_accounts
from dida.supervisor.reporter import Reporter
from dida.supervisor.settings import own_blobs


def enforceable_rules(project: Project, reporter: Reporter) -> str | None:
    """Return the rules for which local accounts may access the nodes, or "" if access is not by account.

    Return None if no rules can be applied, whatever `[access]` says. That happens with DIDA_INSECURE_NETWORK, or if
    accounts cannot be identified. In the latter case, UserError is raised instead if the project requires the rules.
    """
    if os.environ.get("DIDA_INSECURE_NETWORK"):
        return None
    rules = access_rules(project)
    if rules and not can_identify_accounts():
        if must_identify_accounts(project):
            raise UserError(CANNOT_ENFORCE)
        reporter.warn(f"note: {CANNOT_IDENTIFY}")
        return None
    return rules


def close_blobs(project: Project, root: Path, reporter: Reporter) -> None:
    """Try to keep other accounts out of the default blob directory.

    An existing directory that the `blobs` setting names may be shared on purpose, so it only gets a warning.
    """
    if "://" in (project.blobs or ""):
        return
    path = Path(os.path.expanduser(project.blobs or own_blobs(project, root)))
    close_directory(path, reporter, is_own=not project.blobs)


def close_directory(path: Path, reporter: Reporter, *, is_own: bool) -> None:
    """Try to create a blob directory. If other accounts have access, try to revoke it if `is_own`, or else warn.

    The directory's group keeps its access.
    """
    try:
        make_directory(path, PRIVATE_DIRECTORY if is_own else GROUP_DIRECTORY, parents=True)
        mode = stat.S_IMODE(path.stat().st_mode)
    except OSError:  # the scheduler reports why it cannot use the directory
        return
    if not mode & stat.S_IRWXO:
        return

    if is_own:
        with suppress(OSError):  # it may belong to another account
            path.chmod(mode & ~stat.S_IRWXO)
            reporter.warn(f"note: the blobs in {path} are now closed to other accounts; its group keeps its access")
            return
    reporter.warn(f"warning: other accounts may be able to read large arguments and results: run chmod o= {path}")


def warn_of_root(folder: Path, reporter: Reporter) -> None:
    """Warn if root starts the system of another account, whose `.dida` is `folder`, as with `sudo dida up`."""
    with suppress(FileNotFoundError):
        owner = folder.stat().st_uid
        if os.geteuid() == 0 and owner != 0:
            reporter.warn(
                f"warning: {folder} belongs to another account, but its tasks now run as root: before that account"
                f" starts DIDA again, run chown -R {owner} on the files that they create, and on any new data directory"
                " outside its own directories"
            )
