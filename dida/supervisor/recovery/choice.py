"""Chooses the backup to recover, and points out others that the operator may prefer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from dida.errors import UserError
from dida.supervisor.backup import gaps
from dida.supervisor.backup.creation import first_backup
from dida.supervisor.backup.references import Unsaved
from dida.supervisor.backup.repository import Manifest, Repository, sequence_of
from dida.supervisor.backup.summary import contents, counted, moment
from dida.supervisor.reporter import Reporter


def choose(
    repository: Repository, at: str | None, own_system: str, reporter: Reporter
) -> tuple[Manifest, list[Manifest]]:
    """Return the backup to recover, and all backups of the same system, newest first. Raises DidaError.

    `at` selects a backup, and the default is the newest. If the destination has backups of several systems, `at` is
    required in two cases:

    - The newest backup does not belong to `own_system`.
    - Another system's backups all predate the first backup of `own_system`. Then `own_system` may be just an empty
      server that has replaced the other system.
    """
    chosen = repository.manifest(repository.select(at)[-1])
    systems: dict[str, list[Manifest]] = {}
    for manifest in repository.newest_first(reporter.warn):
        systems.setdefault(manifest.setup.system, []).append(manifest)
    if len(systems) > 1:
        for system, backups in systems.items():
            label = (system or "without a name") + (" (this directory)" if system == own_system else "")
            newest = backups[0]
            reporter.say(f"system   {label} has {counted(len(backups), 'backup')} since {moment(backups[-1].time)}")
            reporter.say(f"         the newest is {newest.name}, of {moment(newest.time)}: {contents(newest)}")
        if at is None and (chosen.setup.system != own_system or _may_have_replaced(own_system, systems)):
            raise UserError(f"{repository.where} has backups of several systems: choose a backup with --at NAME")
    return chosen, systems.get(chosen.setup.system, [chosen])


def _may_have_replaced(system: str, systems: Mapping[str, Sequence[Manifest]]) -> bool:
    """Return True if some other system made its last backup before `system` made its first."""
    began = sequence_of(first_backup(systems.get(system, ())))
    return any(sequence_of(backups[0].name) < began for other, backups in systems.items() if other != system)


def alternatives(chosen: Manifest, backups: Sequence[Manifest], wants_keys: bool) -> Iterator[str]:
    """Yield warnings about other backups that may be better than the chosen one.

    With `wants_keys`, warn if the chosen backup has no keys but another one has. Also warn if the storage had restarted
    empty, and the last backup before that has more records.

    `backups` are those of the same system, newest first.
    """
    with_keys = next((each for each in backups if each.secrets), None)
    if wants_keys and with_keys and not chosen.secrets:
        yield (
            f"the backup {chosen.name} has no keys, but that of {moment(with_keys.time)} has them: to keep the members"
            f" and tokens, recover with --at {with_keys.name}"
        )
    earlier = (each for each in backups if each.name < chosen.name and each.setup.generation == chosen.setup.generation)
    before_loss = next((each for each in earlier if _lineages(each) != _lineages(chosen)), None)
    if before_loss and before_loss.records > chosen.records:
        yield (
            f"the storage began afresh after the backup of {moment(before_loss.time)} ({contents(before_loss)}): if it"
            f" had lost its data, recover with --at {before_loss.name}"
        )


def gap_warnings(
    repository: Repository, chosen: Manifest, unsaved: Unsaved, backups: Sequence[Manifest]
) -> Iterator[str]:
    """Yield warnings about what the chosen backup lacks. `backups` are those of the same system, newest first."""
    found = gaps.gaps_of(chosen, unsaved)
    if found:
        whole = gaps.newest_whole(repository, backups)
        advice = f": for the whole one of {moment(whole.time)}, recover with --at {whole.name}" if whole else ""
        yield f"the backup {chosen.name} {gaps.described(found)}{advice}"
    if unsaved.blobs and not any(gap.kind == gaps.STORE for gap in found):
        yield f"the backup lacks {unsaved}"


def _lineages(manifest: Manifest) -> list[str]:
    return [group.lineage for group in manifest.groups]
