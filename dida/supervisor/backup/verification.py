"""Finds out whether the backups at a destination can be recovered, without changing anything."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from dida.errors import Damaged, UserError, plain
from dida.protocols.security.client import require_tls
from dida.supervisor.backup.encryption import PASSPHRASE, decrypt
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.repository import LostBlob, Manifest, Repository
from dida.supervisor.backup.summary import contents, counted

WRONG_PASSPHRASE = f"needs another passphrase: correct {PASSPHRASE}"


class Verdict(Struct, frozen=True):
    """The result of verifying one backup."""

    name: str
    ok: bool
    summary: str
    missing_blobs: list[LostBlob] = []

    def lines(self) -> list[str]:
        """Format the result as lines of text."""
        return [f"{self.name} {self.summary}", *(f"  {blob.reason}" for blob in self.missing_blobs)]


def verify_backups(repository: Repository, at: str | None, passphrase: str, progress: Progress) -> Iterator[Verdict]:
    """Verify the backup named `at`, or all if it is None, and yield a verdict for each.

    Raises DidaError if there is no such backup, or the destination is unavailable.
    """
    intact: set[str] = set()
    for name in repository.select(at):
        try:
            manifest = repository.manifest(name)
            yield _verdict(manifest, repository.missing_blobs(manifest, progress, intact), passphrase)
        except Damaged as problem:
            if name in repository.select(at):  # Otherwise it was pruned in the meantime.
                yield Verdict(name, False, f"cannot be recovered: {plain(problem)}")


def _verdict(manifest: Manifest, missing: list[LostBlob], passphrase: str) -> Verdict:
    if manifest.secrets and passphrase:
        require_tls()
        try:
            decrypt(manifest.secrets, passphrase, manifest.setup.authority)
        except UserError:
            return Verdict(manifest.name, False, WRONG_PASSPHRASE, missing)
    if missing:
        summary = f"lacks {counted(len(missing), 'blob')}, so dida recover needs --skip-missing-blobs"
        return Verdict(manifest.name, False, summary, missing)
    summary = f"is verified: {contents(manifest)}"
    if manifest.vanished_blobs:
        summary += f"; it may lack {counted(manifest.vanished_blobs, 'blob')} that the blob store had already lost"
    if manifest.secrets and not passphrase:
        summary += f"; set {PASSPHRASE} to check its keys too"
    elif manifest.setup.authority and not manifest.secrets:
        summary += "; it has no keys"
    return Verdict(manifest.name, True, summary)
