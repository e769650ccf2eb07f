"""Serves the history and the blob store to a backup, since the machine that makes it may have no access to them."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from threading import Thread
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.backups import BackupBlobs, BackupHistory
from dida.protocols.wire.messages import Ok, Reply
from dida.scheduler.server.archiving import Archiver

MAX_THREADS = 16
MAX_LISTINGS = 8
PAGE = 2000
"""The most blob names in one reply to `backup-blobs`."""
MAX_PIECE_BYTES = 512 * 1024
"""The most bytes of a blob in one reply."""


async def history_page(archiver: Archiver | None, request: BackupHistory) -> Reply:
    """Answer `backup-history`. The last page includes every run that had ended when it was asked for."""
    if archiver is None:
        return Ok((), {"archive": "", "entries": [], "cursor": 0, "more": False})
    await archiver.flush()
    if archiver.problem or archiver.is_copying:
        raise Unavailable(archiver.problem or archiver.incomplete, object={"progress": archiver.progress})
    return Ok((), await archiver.read(archiver.archive.changes, "backup", request.cursors))


class BlobExport:
    """Answers `backup-blobs` in threads, since the store may hang."""

    def __init__(self, reactor: Any, grace: float = 0.0, needed: Callable[[], set[str]] = set) -> None:
        """Create the exporter.

        `grace` is the number of seconds for which unused blobs are retained. `needed` returns the blobs that runs need.
        """
        self._grace = grace
        self._needed = needed
        self._reactor = reactor
        self._threads = 0
        self._listings: dict[str, Iterator[tuple[str, int]]] = {}

    def answer(self, request: BackupBlobs, location: str) -> Deferred[Any]:
        """Perform a `backup-blobs` request in a thread, on the blob store at `location`."""
        if self._threads >= MAX_THREADS:
            raise Unavailable("the blob store does not answer: check its mount")
        reply: Deferred[Any] = Deferred()
        needed = self._needed() if request.action == "needed" and request.offset == 0 else ()

        def finish(result: Ok | Failure) -> None:
            self._threads -= 1
            if not reply.called:
                reply.callback(result)

        def work() -> None:
            result: Ok | Failure
            try:
                result = Ok((), self._perform(request, location, needed))
            except OSError as problem:
                result = Failure(Unavailable(f"cannot read the blob {request.name}: {problem.strerror}"))
            except Exception:  # noqa: BLE001 - it is passed on
                result = Failure()
            self._reactor.callFromThread(finish, result)

        Thread(target=work, daemon=True).start()
        self._threads += 1
        return reply

    def _perform(self, request: BackupBlobs, location: str, needed: Iterable[str] = ()) -> dict[str, Any]:
        from dida.blobs.store import BACKUP_HOLD_PREFIX, LEASE, is_content, store_at

        takes_name = request.action in ("read", "lease")
        if not re.fullmatch(r"[0-9a-f-]+", request.id) or (takes_name and not is_content(request.name)):
            raise BadRequest("invalid id or name: use dida backup create")
        files = store_at(location).files
        if request.action == "hold":
            files.touch(BACKUP_HOLD_PREFIX + request.id)
            return {"grace": self._grace, "time": files.touched(BACKUP_HOLD_PREFIX + request.id)}
        if request.action == "lease":
            return {"time": files.touched(request.name + LEASE)}
        if request.action == "release":
            self._listings.pop(request.id, None)
            files.delete(BACKUP_HOLD_PREFIX + request.id)
        elif request.action in ("list", "needed"):
            if request.offset == 0:
                found = files.sizes() if request.action == "list" else ((digest, 0) for digest in needed)
                self._listings[request.id] = (each for each in found if is_content(each[0]))
                for abandoned in list(self._listings)[:-MAX_LISTINGS]:
                    self._listings.pop(abandoned, None)
            if request.id not in self._listings:
                raise Unavailable("the scheduler has dropped the list of blobs: try again")
            return {"files": list(islice(self._listings[request.id], PAGE))}
        elif (piece := files.read_range(request.name, request.offset, MAX_PIECE_BYTES)) is not None:
            return {"data": b64encode(piece).decode()}
        return {}
