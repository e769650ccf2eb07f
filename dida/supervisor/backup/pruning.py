"""Deletes old scheduled backups, the blob contents that only they used, and the leftovers of interrupted backups.

A new backup reuses stored contents, so it must not overlap with pruning. Each side takes its own lease and then looks
for the other's, so at least one of them sees the other.
"""

from __future__ import annotations

import re

from dida.blobs.files import PARTIAL_PREFIX
from dida.blobs.store import HOLD_SECONDS
from dida.errors import Damaged, plain
from dida.supervisor.backup.progress import leased
from dida.supervisor.backup.repository import OWN_FILE, Manifest, Repository, scratch_tables

_DRAFT = re.compile(PARTIAL_PREFIX + "[0-9a-f]{16}")
_CONTENT = re.compile("[0-9a-f]{64}")


def _has_begun_afresh(earlier: Manifest, later: Manifest) -> bool:
    is_recovered = earlier.setup.generation.rank != later.setup.generation.rank
    return not is_recovered and [it.lineage for it in earlier.groups] != [it.lineage for it in later.groups]


def prune(repository: Repository, system: str, keep: int) -> None:
    """Delete a system's old scheduled backups, and then the files that no backup uses.

    These backups stay:

    - the newest `keep` scheduled backups;
    - the newest scheduled backup that has the cluster's keys;
    - the last scheduled backup before the storage restarted empty, for example after losing its disk;
    - manual backups, and the backups of other systems.

    Unused files are not deleted while a backup is being written.
    """
    files = repository.files
    own = [it for it in repository.newest_first() if it.scheduled is not None and it.setup.system == system]
    with_keys = next((it for it in own if it.secrets), None)
    before_loss = next((it for it in own if _has_begun_afresh(it, own[0])), None)
    for manifest in own[keep:]:
        if manifest not in (with_keys, before_loss):
            files.delete(f"{manifest.name}.json")
    files.sync()
    lease = f"{repository.next_name()}.pruning"
    with leased(lambda: files.touch(lease), lambda: files.delete(lease)) as check, scratch_tables("used") as db:
        before = files.listing()
        if repository.is_leased(".open", lease):
            return
        names = set(repository.names())
        for file in before:
            match = OWN_FILE.fullmatch(file)
            is_pruner = file.endswith(".pruning") and before[file] > before.get(lease, 0.0) - HOLD_SECONDS
            if _DRAFT.fullmatch(file) or (match and match[1] not in names and not is_pruner):
                files.delete(file)
        for name in names:
            used = (it[1:] for it in repository.read_lines(f"{name}.blobs"))
            try:
                db.executemany("REPLACE INTO used VALUES (?, ?)", used)
            except Damaged as problem:
                raise Damaged(f"{plain(problem)}: restore it, or delete {name}.json to give up that backup") from None
        for file, _ in repository.contents.sizes():
            is_ours = _CONTENT.fullmatch(file) or _DRAFT.fullmatch(file)
            if is_ours and not db.execute("SELECT 1 FROM used WHERE name = ?", (file,)).fetchone():
                check()
                repository.contents.delete(file)
