"""Finds out whether the backups at a destination can be recovered, without changing anything.

A recovery makes the same checks, so what passes here recovers, apart from the gaps that are named.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from dida.errors import Damaged, UserError, plain
from dida.protocols.security.client import require_tls
from dida.supervisor.backup import gaps
from dida.supervisor.backup.encryption import PASSPHRASE, decrypt, is_key_of
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.references import unsaved_in
from dida.supervisor.backup.repository import Gap, LostBlob, Manifest, Repository
from dida.supervisor.backup.summary import contents, counted

WRONG_PASSPHRASE = f"needs another passphrase: correct {PASSPHRASE}"
WRONG_KEY = "has no valid key of its CA, so dida recover needs --new-cluster"
MAX_SHOWN_FILES = 20


class Verdict(Struct, frozen=True):
    """The result of verifying one backup."""

    name: str
    ok: bool
    summary: str
    missing_blobs: list[LostBlob] = []
    """The files that the backup has had, and that are damaged or gone at the destination."""
    gaps: list[Gap] = []
    unsaved_files: list[str] = []
    """The first of the files that its records or runs name, and that it has never had."""
    system: str = ""

    def lines(self) -> list[str]:
        """Format the result as lines of text."""
        lines = [f"{self.name} {self.summary}", *(f"  {blob.reason}" for blob in self.missing_blobs)]
        lines += (f"  it lacks {name}" for name in self.unsaved_files[:MAX_SHOWN_FILES])
        if len(self.unsaved_files) > MAX_SHOWN_FILES:
            lines.append("  it lacks more files: see -o json")
        return lines


def verify_backups(repository: Repository, at: str | None, passphrase: str, progress: Progress) -> Iterator[Verdict]:
    """Verify the backup named `at`, or all if it is None, and yield a verdict for each.

    Raises DidaError if there is no such backup, or the destination is unavailable.
    """
    intact: set[str] = set()
    for name in repository.select(at):
        try:
            yield _verdict(repository, repository.manifest(name), passphrase, progress, intact)
        except Damaged as problem:
            if name in repository.select(at):  # Otherwise it was pruned in the meantime.
                yield Verdict(name, False, f"cannot be recovered: {plain(problem)}")


def is_newest_with_gaps(repository: Repository, verdict: Verdict) -> bool:
    """Return True if a backup has gaps that scripts must notice, since its system has made no later one."""
    if not gaps.serious(verdict.gaps):
        return False
    own = (backup.name for backup in repository.newest_first() if backup.setup.system == verdict.system)
    return next(own, None) == verdict.name


def _problem_with_keys(manifest: Manifest, passphrase: str) -> str:
    if not (manifest.secrets and passphrase):
        return ""
    require_tls()
    try:
        secrets = decrypt(manifest.secrets, passphrase, manifest.setup.authority)
    except UserError:
        return WRONG_PASSPHRASE
    return "" if is_key_of(manifest.setup.authority, secrets.authority_key) else WRONG_KEY


def _verdict(
    repository: Repository, manifest: Manifest, passphrase: str, progress: Progress, intact: set[str]
) -> Verdict:
    missing = repository.missing_blobs(manifest, progress, intact)
    unsaved = unsaved_in(repository, manifest)
    found = gaps.gaps_of(manifest, unsaved)
    details = missing, found, unsaved.first, manifest.setup.system
    if problem := _problem_with_keys(manifest, passphrase):
        return Verdict(manifest.name, False, problem, *details)
    if missing:
        summary = f"lacks {counted(len(missing), 'blob')}, so dida recover needs --skip-missing-blobs"
        return Verdict(manifest.name, False, summary, *details)

    summary = f"is verified: {contents(manifest)}"
    if gaps.serious(found):
        summary = f"has gaps: {contents(manifest)}; it {gaps.described(found)}"
    elif unsaved.blobs:
        summary += f"; it lacks {unsaved}"
    if manifest.vanished_blobs:
        summary += f"; it may lack {counted(manifest.vanished_blobs, 'blob')} that the blob store had already lost"
    if manifest.secrets and not passphrase:
        summary += f"; set {PASSPHRASE} to check its keys too"
    elif manifest.setup.authority and not manifest.secrets:
        summary += "; it has no keys"
    return Verdict(manifest.name, True, summary, *details)
