"""What a backup can lack, and the checks that find it.

**A backup is whole, or it fails, or its manifest names each gap.** That something cannot be found now is never taken to
mean that there is none. But a record may name a file that was deleted on purpose, so an absent file is a gap only if
the store was not reached, or if there is evidence of a loss (`dida.supervisor.backup.vanished`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from dida.errors import Damaged, UserError, plain
from dida.supervisor.backup.references import Unsaved, unsaved_in
from dida.supervisor.backup.repository import Gap, Manifest, Repository
from dida.supervisor.backup.saved_settings import check_saved_settings

HISTORY, STORE, LOST, KEYS, SETTINGS = "history", "store", "lost", "keys", "settings"
"""The kinds of gap."""

NO_HISTORY = Gap(HISTORY, "the history, since no scheduler answered")
OLD_HISTORY = Gap(HISTORY, "the latest history, since no scheduler was leading")
NO_KEY = Gap(KEYS, "the keys, since no server had a valid ca.key")


def unreached_store(unsaved: Unsaved) -> Gap:
    """Return the gap of a backup that could not read the blob store."""
    return Gap(STORE, "the blobs, since no scheduler with a blob store answered", unsaved.first)


def of_settings(manifest: Manifest) -> list[Gap]:
    """Return a gap if a recovery in an empty directory would refuse a backup's settings."""
    try:
        check_saved_settings(manifest)
    except UserError as problem:
        return [Gap(SETTINGS, f"usable settings, so a recovery needs the project's own file ({plain(problem)})")]
    return []


def gaps_of(manifest: Manifest, unsaved: Unsaved) -> list[Gap]:
    """Return a backup's gaps. Those of a backup that does not record them are inferred, as far as that is possible."""
    if manifest.gaps is not None:
        return manifest.gaps
    gaps = of_settings(manifest)
    if unsaved.blobs and not manifest.blobs and not manifest.vanished_blobs:
        gaps.append(unreached_store(unsaved))
    return gaps


def newest_whole(repository: Repository, newest_first: Sequence[Manifest]) -> Manifest | None:
    """Return the newest of a system's backups that has no gaps. A backup that does not record its gaps is read.

    Such a backup does not count either if it has no blobs or no history, and an earlier one has.
    """
    for index, backup in enumerate(newest_first):
        if backup.gaps == []:
            return backup
        earlier = newest_first[index + 1 :]
        if backup.gaps or any((it.blobs and not backup.blobs) or (it.runs and not backup.runs) for it in earlier):
            continue
        with suppress(Damaged):
            if not gaps_of(backup, unsaved_in(repository, backup)):
                return backup
    return None


def has_gap(manifest: Manifest, kind: str) -> bool:
    """Return True if a backup has recorded a gap of that kind."""
    return any(gap.kind == kind for gap in manifest.gaps or ())


def serious(gaps: Iterable[Gap] | None) -> list[Gap]:
    """Return the gaps that make a command fail. A lost blob does not, since no later backup can have it either."""
    return [gap for gap in gaps or () if gap.kind != LOST]


def described(gaps: Sequence[Gap]) -> str:
    """Return a phrase that says what a backup lacks."""
    return "lacks " + ", and ".join(gap.text for gap in gaps)
