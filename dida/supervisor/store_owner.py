"""Marks a blob store with the cluster that uses it.

Founding a second cluster on the store is then refused, or at least causes a warning. That cluster would delete the
first one's blobs.
"""

from __future__ import annotations

import os

from dida.base.text import escape_controls
from dida.blobs.files import Directory, Files, check_mounted
from dida.blobs.objects import Bucket
from dida.errors import DidaError, Unavailable, UserError
from dida.machine.cluster.folder import MachineFolder
from dida.machine.project.config import Project
from dida.supervisor.backup.repository import Repository
from dida.supervisor.duties import Duty, describe
from dida.supervisor.reporter import Reporter

OWNER = "dida-cluster"
"""The file in the store that has the names of the cluster's servers."""
MAX_BYTES = 4096


def _files(place: str) -> Files:
    return Bucket(place) if "://" in place else Directory(place, "")


class Claim(Duty):
    """A periodic duty that writes the names of the cluster's servers to the blob store's `OWNER` file."""

    name = "mark the blob store as this cluster's"
    grace = 90.0  # a new store exists only once the scheduler has started

    def __init__(self, folder: MachineFolder, place: str) -> None:
        self._folder = folder
        self._place = place
        self._written: tuple[str, ...] = ()

    def run_once(self, now: float) -> None:
        """Write the `OWNER` file on the first call, and whenever the servers have changed. Raises DidaError."""
        servers = self._folder.machine.settings.servers
        if servers == self._written:
            return
        if "://" not in self._place:
            check_mounted(self._place)
        _files(self._place).write(OWNER, ", ".join(servers).encode())
        self._written = servers


def check_unclaimed(place: str, lists_servers: bool, reporter: Reporter) -> None:
    """Raise DidaError if a cluster already uses the blob store, or if that cannot be determined.

    `lists_servers` means that the new cluster's settings list its servers. A store in use then only causes a warning,
    and an unreadable store is ignored. None of the listed servers has answered in that case, and the user may be
    restoring by hand.
    """
    try:
        servers = _owner(place)
    except DidaError:
        if lists_servers:
            return
        raise
    if servers is None:
        return
    what = f"the blob store {place} belongs to the cluster of {servers}"
    if not lists_servers:
        instead = (
            f"for a new cluster, choose other blobs, or remove {place.rstrip('/')}/{OWNER} to give up the old ones"
        )
        raise UserError(f"{what}: add this machine with dida join, or run dida recover if that is lost; {instead}")
    reporter.warn(
        f"{what}: if that still exists, stop this new cluster, which deletes unknown blobs, and use dida join"
    )


def check_no_earlier_cluster(project: Project) -> None:
    """Raise DidaError if the blob store or the backup destination belongs to a cluster, or cannot be read."""
    places = (
        ("blob store", project.blobs, _owner),
        ("backup destination", project.backup.to if project.backup else None, _owner_of_backups),
    )
    for what, place, owner in places:
        try:
            servers = owner(place) if place else None
        except (DidaError, OSError) as problem:
            raise Unavailable(
                f"no cluster is founded while the {what} cannot be read ({describe(problem)}): correct that, and run"
                " dida recover if there has been a cluster"
            ) from None
        if servers is not None:
            raise UserError(
                f"the servers' volumes are empty, but the {what} {place} belongs to the cluster of {servers}: mount"
                f" its volumes, or run dida recover; for a new cluster, choose another {what}"
            )


def _owner(place: str) -> str | None:
    note = _files(place).open(OWNER)
    if note is None:
        return None
    with note:
        return escape_controls(note.read(MAX_BYTES).decode(errors="replace"))


def _owner_of_backups(place: str) -> str | None:
    repository = Repository(place)
    if "://" not in place:
        try:
            os.listdir(repository.where)
        except FileNotFoundError:  # The first backup creates it.
            return None
    for name in reversed(repository.names()):
        cluster = repository.manifest(name).setup.cluster
        if cluster is not None:
            return ", ".join(cluster.servers)
    return None
