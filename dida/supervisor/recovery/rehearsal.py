"""Builds a backup's records and history in a temporary directory, as a recovery would, and deletes them again."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from msgspec.structs import replace

from dida.errors import BadRequest, Damaged, plain
from dida.storage.disk import archive
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.repository import Repository
from dida.supervisor.backup.verification import Verdict
from dida.supervisor.recovery.building import Builder


class _Silence:
    """A `Reporter` that drops the advice of a recovery, which does not apply to a rehearsal."""

    def say(self, text: str) -> None:
        """Drop the text."""

    def warn(self, text: str, prefix: str = "") -> None:
        """Drop the text."""

    def relay(self, output: str) -> None:
        """Drop the output."""


def rehearsed(repository: Repository, verdict: Verdict, progress: Progress) -> Verdict:
    """Rehearse the recovery of a backup that has passed its verification, and return the verdict with the result.

    Raises DidaError for a problem that is not the backup's, such as a full disk.
    """
    if not verdict.ok:
        return verdict
    try:
        with archive.explained(Path(gettempdir())), TemporaryDirectory(prefix="dida-rehearsal-") as folder:
            Builder(Path(folder), _Silence()).restore(repository, repository.manifest(verdict.name), progress)
    except (BadRequest, Damaged) as problem:
        return replace(verdict, ok=False, summary=f"cannot be recovered: {plain(problem)}")
    return replace(verdict, summary=f"{verdict.summary}; its recovery was rehearsed")
