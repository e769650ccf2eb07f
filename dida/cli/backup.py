"""`dida backup` and `dida recover`."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import Any

import click

from dida.base.addresses import entry_address
from dida.base.ownership import Owner, is_root, owner_of
from dida.cli import connection, data
from dida.cli.output import CONSOLE, as_table, emit, warn
from dida.errors import Damaged, UserError
from dida.machine.project.files import StateFolder
from dida.machine.project.locate import locate
from dida.protocols.security.client import entry_urls
from dida.protocols.security.variables import secret_from


class _Backup(click.Group):
    """The `dida backup` command group.

    It also accepts `dida backup FOLDER FILE`, even if a node's data folder is named like a subcommand.
    """

    def resolve_command(self, context: click.Context, words: list[str]) -> Any:
        """Resolve a subcommand, or fall back to `dida backup FOLDER FILE`, which backs up a single node.

        The fallback applies if the first word is not a subcommand, or if it names a storage node's data folder.
        """
        from dida.storage.disk.folder import IDENTITY

        if words[0] not in self.commands or os.path.isfile(os.path.join(words[0], IDENTITY)):
            return "", data.backup, words
        return super().resolve_command(context, words)


@click.group(cls=_Backup, subcommand_metavar="COMMAND DEST | FOLDER FILE")
def backup() -> None:
    """Back up the whole system, or list or verify its backups.

    dida backup FOLDER FILE saves only the data FOLDER of one storage node, or the history of one scheduler.
    """


def show_progress(line: str) -> None:
    """Print a progress line to stderr."""
    warn(line, prefix="")


@backup.command()
@click.argument("dest")
@connection.asks
def create(dest: str, url: str | None, form: str) -> None:
    """Back up the running system to DEST, a directory or s3://BUCKET/PREFIX.

    Keys and tokens are included, encrypted, if DIDA_BACKUP_PASSPHRASE is set. The exit status is 1 if the backup has
    gaps, for example because no scheduler answered. It is saved all the same.
    """
    from dida.client.connections.membership import renewing
    from dida.client.connections.sockets import Connections
    from dida.protocols.security.client import Access
    from dida.supervisor.backup.creation import Creation
    from dida.supervisor.backup.encryption import PASSPHRASE
    from dida.supervisor.backup.health import has_gaps
    from dida.supervisor.backup.progress import Progress
    from dida.supervisor.backup.repository import Repository
    from dida.supervisor.backup.source import Source
    from dida.supervisor.backup.summary import contents, fields

    owner = _project_owner(url)
    repository = Repository(dest, owner)
    urls = connection.urls_of(url)
    with closing(Connections(renewing(Access.given()))) as connections:
        creation = Creation(Source(connections, urls), repository, Progress(show_progress))
        manifest = creation.run(secret_from(PASSPHRASE))
    line = f"saved {manifest.name} in {dest}: {contents(manifest)} ({creation.copied_bytes / 2**20:,.1f} MiB new)"
    emit(form, fields(manifest) | {"copied_bytes": creation.copied_bytes}, lambda page: [line], [manifest.name])
    for warning in creation.warnings:
        warn(warning)
    if owner is not None and os.path.isdir(repository.where) and os.stat(repository.where).st_uid != owner.uid:
        warn(f"the project's account does not own {dest}: to let it read the backup, run chown -R {owner.uid} on it")
    if problem := has_gaps(manifest, dest):
        raise Damaged(problem)


def _project_owner(url: str | None) -> Owner | None:
    """Return the account that owns the current project, if root is backing up another account's system."""
    if not is_root():
        return None
    try:
        own = locate([], None, url_variable=False)
        if own.root is None or own.source not in ("supervisor", "cluster"):
            return None
        if url and set(map(entry_address, entry_urls([url], None))).isdisjoint(map(entry_address, own.urls)):
            return None
    except UserError:  # a damaged project does not concern a backup by --url
        return None
    owner = owner_of(StateFolder.of_project(own.root).path.resolve())
    return owner if owner is not None and owner.uid != 0 else None


@backup.command("list")
@click.argument("dest")
@connection.with_form
def list_backups(dest: str, form: str) -> None:
    """List the backups in DEST, oldest first."""
    from dida.supervisor.backup.gaps import described
    from dida.supervisor.backup.repository import Repository
    from dida.supervisor.backup.summary import fields, moment

    manifests = list(Repository(dest).newest_first(warn))[::-1]
    rows = [("NAME", "TIME", "RECORDS", "RUNS", "BLOBS", "KEYS", "MADE", "SYSTEM")]
    for it in manifests:
        counts = f"{it.records:,}", f"{it.runs:,}", f"{it.blobs:,}"
        made = "by hand" if it.scheduled is None else "on schedule"
        rows.append((it.name, moment(it.time), *counts, "yes" if it.secrets else "no", made, it.setup.system))
    found = {"backups": [fields(it) for it in manifests]}
    emit(form, found, as_table(rows, right=(2, 3, 4)), [it.name for it in manifests], rows="backups")
    for it in manifests:
        if it.gaps:
            warn(f"{it.name} {described(it.gaps)}")


@backup.command()
@click.argument("dest")
@click.option("--at", metavar="NAME", help="the backup to verify (default: all)")
@click.option(
    "--rehearse", is_flag=True, help="also build the newest one's records and history in a temporary directory"
)
@connection.with_form
def verify(dest: str, at: str | None, rehearse: bool, form: str) -> None:
    """Read every byte of the backups in DEST; exit status 1 if one is damaged, or the newest has gaps.

    Their settings are checked as a recovery would check them. If DIDA_BACKUP_PASSPHRASE is set, so are their keys.
    """
    from dida.base.text import escape_controls
    from dida.supervisor.backup.encryption import PASSPHRASE
    from dida.supervisor.backup.progress import Progress
    from dida.supervisor.backup.repository import Repository
    from dida.supervisor.backup.verification import WRONG_PASSPHRASE, is_newest_with_gaps, verify_backups

    repository, progress = Repository(dest), Progress(show_progress)
    verdicts = list(verify_backups(repository, at, secret_from(PASSPHRASE), progress))
    if rehearse and verdicts:
        from dida.supervisor.recovery.rehearsal import rehearsed  # This loads the ledger and the storage.

        verdicts[-1] = rehearsed(repository, verdicts[-1], progress)
    lines = [escape_controls(line) for verdict in verdicts for line in verdict.lines()]
    intact = [verdict.name for verdict in verdicts if verdict.ok]
    emit(form, {"backups": verdicts}, lambda page: lines, intact, rows="backups")
    if len(intact) < len(verdicts):
        what = f"{len(verdicts) - len(intact)} of {len(verdicts)} backups in {dest} cannot be recovered whole"
        if any(verdict.summary == WRONG_PASSPHRASE for verdict in verdicts):
            raise Damaged(f"{what}: set {PASSPHRASE} to the passphrase that they were made with, and verify again")
        raise Damaged(f"{what}: bring their files back, or delete the damaged ones and make a new backup")
    for verdict in verdicts:
        if is_newest_with_gaps(repository, verdict):
            raise Damaged(f"the newest backup, {verdict.name}, has gaps: correct their cause, and make a new backup")


@click.command()
@click.argument("dest", required=False)
@click.option("--at", metavar="NAME", help="the backup to use (default: the newest)")
@click.option("--host", help="this machine's name in the cluster (default: its host name)")
@click.option("--new-cluster", is_flag=True, help="make a separate system with new keys, for a drill or after a theft")
@click.option("--skip-missing-blobs", is_flag=True, help="do without the blobs that cannot be read, and name them")
def recover(dest: str | None, at: str | None, host: str | None, new_cluster: bool, skip_missing_blobs: bool) -> None:
    """Recover a system from a backup in DEST, or from its last server.

    Run it in an empty directory or a stopped project, and then dida up. Existing data is set aside.
    """
    from dida.machine.project.files import FOLDER
    from dida.machine.project.state import refuse_second_system
    from dida.supervisor.recovery.steps import from_backup, from_survivor

    if dest is None and (at is not None or new_cluster):
        raise UserError("--at and --new-cluster need a backup: give its directory or bucket, as in dida recover DEST")
    if dest is None and skip_missing_blobs:
        raise UserError("--skip-missing-blobs needs a backup: give its directory or bucket, as in dida recover DEST")
    folder = Path(FOLDER).absolute()
    refuse_second_system(folder)
    if dest is None:
        from_survivor(folder, host, CONSOLE)
    else:
        from_backup(folder, dest, CONSOLE, at=at, host=host, is_new=new_cluster, skip_missing_blobs=skip_missing_blobs)
