"""Keeps a system from starting empty by accident, as when its disk is not mounted, and starts it empty on request."""

from __future__ import annotations

import os
from pathlib import Path

from dida.base.fsync import sync_parents
from dida.base.ownership import make_directory
from dida.base.placement import Groups
from dida.errors import UserError
from dida.machine.cluster.folder import Machine
from dida.machine.project.config import Project
from dida.machine.project.files import CONFIG, StateFolder
from dida.machine.project.last_start import DEFAULT_DATA, last_data
from dida.machine.project.membership import replication_factor
from dida.storage.disk import archive, shrinking
from dida.storage.disk.folder import IDENTITY, put_aside, storage_folders
from dida.supervisor.reporter import Reporter


def has_peers(machine: Machine | None) -> bool:
    """Return True if other machines have the system's records."""
    return machine is not None and list(machine.settings.servers) != [machine.name]


def vanished_records(project: Project, folder: Path) -> str:
    """Return which records the data directory has lost since the last start, or an empty string.

    A storage group has lost them if none of its nodes has a directory. `folder` is the project's `.dida`.
    """
    previous = last_data(folder)
    if not (project.data and previous and os.path.realpath(project.data) == os.path.realpath(previous)):
        return ""
    data = Path(project.data)
    if (data / shrinking.JOURNAL).exists():  # the start completes that change, and so brings them back
        return ""

    found = {path.name for path in storage_folders(data)}
    found.update(file.parent.name for file in data.glob(f"s[0-9]*/{IDENTITY}") if not file.parent.suffix)  # damaged
    groups = _groups_of(project)
    lost = [id for ids in groups if len(groups) > 1 and found.isdisjoint(ids) for id in ids]
    if found and not lost:
        return ""
    whose = f" of {', '.join(lost)}" if found else ""
    return f"{project.data} has no records{whose}, although the previous system here used it"


def _groups_of(project: Project) -> list[list[str]]:
    """Return the ids of the storage nodes in each group."""
    groups = Groups(range(1, project.storage_nodes + 1), replication_factor(project))
    return [[f"s{replica}" for replica in groups.replicas(group)] for group in range(len(groups))]


def require_records(project: Project, folder: Path, machine: Machine | None, to_start_empty: str) -> None:
    """Raise UserError if the only copy of some records has vanished. `to_start_empty` is the way to accept that."""
    if has_peers(machine):
        return
    if problem := vanished_records(project, folder):
        advice = f"mount its disk, or run dida recover with a backup; to start empty, {to_start_empty}"
        raise UserError(f"{problem}: {advice}")


def take_over_blobs(project: Project, folder: Path) -> None:
    """Move the blobs of a memory-only system into a new default data directory. Raises UserError.

    Kept blobs outlast that system's records, and the user's database may have their handles. `folder` is the project's
    `.dida`.
    """
    from dida.blobs.files import MARKER

    files = StateFolder(folder)
    if project.blobs or not project.data or Path(project.data).resolve() != files.data.resolve():
        return
    old, new = files.blobs, files.data / "blobs"
    with archive.explained(old):
        if new.exists() or all(each.name == MARKER for each in old.glob("*")):
            return
        make_directory(files.data)
        if old.is_symlink() or old.stat().st_dev != files.data.stat().st_dev:
            raise UserError(f"the blobs in {old} belong in {new}, but cannot be renamed: move them there")
        old.rename(new)
        sync_parents(new)


def check_fresh_start(project: Project, machine: Machine | None) -> None:
    """Raise UserError if a system cannot start empty here, or would delete the blobs of the one before it."""
    if has_peers(machine):
        raise UserError("--fresh is not for this machine, since other servers have the cluster's records: leave it out")
    _require_empty_store(project)


def check_start_in_memory(project: Project, usual_data: str | None) -> None:
    """Raise UserError if a memory-only system would delete the blobs of the one whose records are in `usual_data`."""
    if usual_data and storage_folders(Path(usual_data)):
        _require_empty_store(project)


def require_one_data_directory(data: str) -> None:
    """Raise UserError if no setting chooses between the last data directory, `data`, and a default one with records."""
    if os.path.realpath(data) != os.path.realpath(DEFAULT_DATA) and storage_folders(Path(DEFAULT_DATA)):
        raise UserError(
            f"this project has records in {DEFAULT_DATA}, but has last used {data}:"
            f" choose one with --data, or with data in {CONFIG}"
        )


def _require_empty_store(project: Project) -> None:
    from dida.blobs.store import is_content, prepare, store_at

    if project.blobs:
        files = store_at(prepare(os.path.expanduser(project.blobs))).files
        if any(is_content(name) for name, _ in files.sizes()):
            raise UserError(
                f"an empty system would delete the blobs in {project.blobs}: move them away, or name another store"
            )


def start_empty(project: Project, machine: Machine | None, reporter: Reporter) -> None:
    """Rename the directories of the stopped nodes, so that the system starts empty. Raises UserError.

    The project's own blobs are renamed too, since the new system would delete them as unused.
    """
    from dida.supervisor.generations import node_folders

    if not project.data:
        return
    data = Path(project.data)
    old = node_folders(data)
    if not project.blobs:
        old.append(data / "blobs")
    old.append(data / shrinking.JOURNAL)
    with archive.explained(data):
        aside = [os.path.relpath(put_aside(path, "old")) for path in old if path.exists()]
    if aside:
        reporter.say(f"data     starting empty; what was here is kept as {', '.join(aside)}")

    if machine is not None:  # a server with an empty directory would wait for its peers
        number = machine.settings.server_list.number_of(machine.name)
        archive.create(data / f"s{number}", f"s{number}", number, str(project.storage.get("cluster", "dida")))
