"""Commands that back up, restore and inspect the data folders of storage nodes."""

from __future__ import annotations

import os
import re
from pathlib import Path

import click

from dida.cli.output import say, warn
from dida.errors import UserError

SERVING_TIMEOUT = 2.5
"""How many seconds to wait for a storage node to touch its `served` file, which shows that it is still serving."""
_FOLDER = click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))


@click.command()
@_FOLDER
@click.argument("file", type=click.Path(path_type=Path))
def backup(folder: Path, file: Path) -> None:
    """Back up a storage node's data FOLDER, or a scheduler's history, to FILE.

    The node can keep running.
    """
    from dida.storage.disk import archive
    from dida.storage.disk.folder import owner_id
    from dida.supervisor.backup import history_backup

    if scheduler := owner_id(folder, "scheduler"):
        say(f"saved {history_backup.backup(folder, scheduler, file):,} archived runs of {scheduler} in {file}")
        return
    saved = archive.backup(folder, file)
    say(f"saved {saved.records:,} records of {saved.id} in {file}")
    _also(saved.ledger)
    _warn(saved.id, saved.older or _not_serving(folder))
    if any((blobs := folder.parent / "blobs").glob("*.lease")):
        warn(f"the backup does not have the large values and files in {blobs}: copy that directory too")


def _not_serving(folder: Path) -> str:
    """Return a warning if the folder's storage node has stopped serving, or else an empty string.

    There is no warning if the folder has no `served` file.
    """
    from dida.process.clock import monotonic, sleep
    from dida.storage.disk.folder import SERVED

    mark = folder / SERVED
    if not mark.exists():
        return ""
    before = mark.stat().st_mtime
    ends = monotonic() + SERVING_TIMEOUT
    while monotonic() < ends:
        if mark.stat().st_mtime != before:
            return ""
        sleep(0.05)
    return "it is stopped or cut off, so the others may have newer ones; dida backup create checks that"


def _also(ledger: tuple[str, ...]) -> None:
    if ledger:
        say(f"it also has {', '.join(ledger)}")


def _warn(id: str, older: str) -> None:
    if older:
        warn(f"the records of {id} may be out of date: {older}")


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--id", help="id of the node that will use the directory (default: from the backup)")
@click.option("--replica", type=click.IntRange(0), help="its replica number (default: from the backup)")
def restore(file: Path, folder: Path, id: str | None, replica: int | None) -> None:
    """Restore the backup in FILE to a new data FOLDER.

    Start one node with it, and the rest of its group with empty directories. In a project, FOLDER is the node's
    directory under the data directory, such as data/s1. If FILE holds a scheduler's history of runs, FOLDER is the
    directory of a stopped scheduler.
    """
    from dida.machine.pcs.launch import data_folder
    from dida.process.clock import time_of_day
    from dida.storage.disk import archive
    from dida.storage.disk.folder import owner_id
    from dida.supervisor.backup import history_backup

    root, scheduler = _project_data(folder), history_backup.scheduler_of(file)
    if root is not None and os.path.realpath(root) == os.path.realpath(folder):
        target = data_folder(str(folder), id or scheduler or archive.owner_of(file)["id"])
        raise UserError(f"{folder} holds the directories of all the project's nodes: restore to {target}")
    if scheduler:
        if replica is not None:
            raise UserError(f"{file} is the history of a scheduler, which has no replica number: leave out --replica")
        named = folder.name if root is not None and re.fullmatch(r"sc\d+", folder.name) else None
        id = id or owner_id(folder, "scheduler") or named or scheduler
        say(f"{folder} has {history_backup.restore(file, folder, id):,} archived runs, for scheduler {id}")
        history_backup.note_recovery(folder, time_of_day())
        if root is not None and os.path.realpath(folder) != os.path.realpath(expected := data_folder(root, id)):
            say(_next_step(folder, Path(expected)))
        return
    made = archive.restore(file, folder, id, replica)
    say(f"{folder} has {made.records:,} records, for storage {made.id} (--replica {made.replica})")
    _also(made.ledger)
    if note := _other_groups(archive.owner_of(file).get("shard", ""), folder):
        say(note)
    say(_next_step(folder, None if root is None else Path(data_folder(root, made.id))))


def _other_groups(group: str, folder: Path) -> str:
    """Return a note about the storage groups that have no directory beside the restored `folder`, if any.

    `group` is the restored group, such as `1 of 2`.
    """
    from dida.storage.disk import archive
    from dida.storage.disk.folder import storage_folders

    count = int(group.rpartition(" ")[2] or 1)
    present = {group, *map(archive.group_of, storage_folders(folder.parent))}
    lacking = [str(number) for number in range(1, count + 1) if f"{number} of {count}" not in present]
    if count == 1 or not lacking:
        return ""
    which = f"group{'s' * (len(lacking) > 1)} {', '.join(lacking)}"
    return f"that is only group {group}: first restore a backup of {which} too, or those records will be missing"


def _project_data(folder: Path) -> str | None:
    """Return the data directory of the project around `folder`, or else around the working directory.

    Return None if there is no readable project.
    """
    from dida.machine.project.config import Project, config_around, load
    from dida.machine.project.files import FOLDER
    from dida.machine.project.last_start import default_data

    if (config := config_around(folder)) is None:
        return None
    try:
        project = load(config, Project)
        data = project.data or default_data(config.parent / FOLDER, project.cluster is not None)
    except (UserError, OSError):
        return None  # must not stop a recovery; dida up reports it
    return os.path.relpath(config.parent / os.path.expanduser(data))


def _next_step(folder: Path, expected: Path | None) -> str:
    """Return advice on how to start a restored node.

    `expected` is where `dida up` looks for the node's folder, or None if no project was found.
    """
    from dida.storage.disk.folder import storage_folders

    if expected is None:
        return "start that node with --data, and the rest of its group with empty directories"
    if os.path.realpath(folder) != os.path.realpath(expected):
        return f"to use it in this project, move any old data aside, move it to {expected}, and run dida up"
    if others := [str(path) for path in storage_folders(expected.parent) if path != expected]:
        return f"move {', '.join(others)} out of {expected.parent} if in its group, and run dida up"
    return "run dida up"


@click.group()
def data() -> None:
    """Inspect or recover a storage node's data directory."""


@data.command()
@_FOLDER
def check(folder: Path) -> None:
    """Verify a data FOLDER; exit status 1 if it is corrupt."""
    from dida.storage.disk import archive

    found = archive.show(folder)
    say(f"{folder}: ok, {found['records']:,} records")


@data.command()
@_FOLDER
def show(folder: Path) -> None:
    """Show which node owns a data FOLDER, and its contents."""
    from dida.storage.disk import archive

    for what, value in archive.show(folder).items():
        say(f"{what:9} {value:,}" if isinstance(value, int) else f"{what:9} {value}")


@data.command()
@_FOLDER
@click.confirmation_option(prompt="Updates that only other nodes have will be lost. Continue?")
def force(folder: Path) -> None:
    """Force a node to start without its lost peers.

    They can only rejoin with empty directories. The old FOLDER is kept under another name.
    """
    from dida.storage.disk import archive

    made, aside = archive.force(folder)
    say(f"{made.id} will begin with {made.records:,} records; the old folder is {aside}")
    _also(made.ledger)
    _warn(made.id, made.older)
    click.echo("start the rest of its group with empty directories")
