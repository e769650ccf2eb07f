"""Remembers that a directory is joining a cluster, so that `dida up` starts no system of its own there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dida.errors import DidaError, UnknownOutcome, UserError
from dida.security.files import write

MARKER = "joining"


@contextmanager
def joining(folder: Path) -> Iterator[None]:
    """Mark a project's `.dida` until the join has succeeded. A join that is refused leaves it as it was."""
    marker = folder / MARKER
    had_folder = folder.exists()
    had_marker = marker.exists()
    folder.mkdir(exist_ok=True)
    write(marker, b"")
    try:
        yield
    except DidaError as problem:
        has_begun = isinstance(problem, UnknownOutcome) or problem.object.get("pending")
        if not had_marker and not has_begun:
            marker.unlink(missing_ok=True)
        if not had_folder:
            with suppress(OSError):
                folder.rmdir()
        raise
    marker.unlink(missing_ok=True)


def refuse_unfinished_join(folder: Path) -> None:
    """Raise UserError if a join into this `.dida` was interrupted."""
    if (folder / MARKER).exists():
        instead = f"to start a separate system instead, remove {folder / MARKER}"
        raise UserError(f"this directory has not finished joining its cluster: run dida join again; {instead}")
