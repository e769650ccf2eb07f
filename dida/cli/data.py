"""Commands for the data folders of storage nodes: backups, and what is in a folder."""

from __future__ import annotations

from pathlib import Path

import click

_FOLDER = click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))


@click.command()
@_FOLDER
@click.argument("file", type=click.Path(path_type=Path))
def backup(folder: Path, file: Path) -> None:
    """Back up a storage node's data FOLDER to FILE.

    The node can keep running.
    """
    from dida.disk import archive

    saved = archive.backup(folder, file)
    click.echo(f"saved {saved.records:,} records of {saved.id} in {file}")
    _also(saved.ledger)
    _warn(saved.id, saved.older)


def _also(ledger: tuple[str, ...]) -> None:
    if ledger:
        click.echo(f"it also has {', '.join(ledger)}")


def _warn(id: str, older: str) -> None:
    if older:
        click.echo(f"dida: the records of {id} may be out of date: {older}", err=True)


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--id", help="id of the node that will use the directory (default: from the backup)")
@click.option("--replica", type=click.IntRange(0), help="its replica number (default: from the backup)")
def restore(file: Path, folder: Path, id: str | None, replica: int | None) -> None:
    """Restore the backup in FILE to a new data FOLDER.

    Start one node with it, and the rest of its group with empty directories.
    """
    from dida.disk import archive

    made = archive.restore(file, folder, id, replica)
    click.echo(f"{folder} has {made.records:,} records, for storage {made.id} (--replica {made.replica})")
    _also(made.ledger)
    click.echo("start that node with --data, and the rest of its group with empty directories")


@click.group()
def data() -> None:
    """Inspect or recover a storage node's data directory."""


@data.command()
@_FOLDER
def check(folder: Path) -> None:
    """Verify a data FOLDER; exit status 1 if it is corrupt."""
    from dida.disk import archive

    found = archive.show(folder)
    click.echo(f"{folder}: ok, {found['records']:,} records")


@data.command()
@_FOLDER
def show(folder: Path) -> None:
    """Show which node owns a data FOLDER, and its contents."""
    from dida.disk import archive

    for what, value in archive.show(folder).items():
        click.echo(f"{what:9} {value:,}" if isinstance(value, int) else f"{what:9} {value}")


@data.command()
@_FOLDER
@click.confirmation_option(prompt="Updates that only other nodes have will be lost. Continue?")
def force(folder: Path) -> None:
    """Force a node to start without its lost peers.

    They can only rejoin with empty directories. The old FOLDER is kept under another name.
    """
    from dida.disk import archive

    made, aside = archive.force(folder)
    click.echo(f"{made.id} will begin with {made.records:,} records; the old folder is {aside}")
    _also(made.ledger)
    _warn(made.id, made.older)
    click.echo("start the rest of its group with empty directories")
