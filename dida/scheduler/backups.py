"""Gives a backup the history and the blob store, which the machine that makes it may not see."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterator
from itertools import islice
from threading import Thread
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from dida.errors import BadRequest, Unavailable
from dida.scheduler.archiving import Archiver
from dida.wire.backups import BackupBlobs, BackupHistory
from dida.wire.messages import Ok, Reply

MAX_THREADS = 16
MAX_LISTINGS = 8
PAGE = 2000
"""The most names in one reply."""
PIECE = 512 * 1024
"""The most bytes of a blob in one reply."""


async def history_page(archiver: Archiver | None, request: BackupHistory) -> Reply:
    """Answer `backup-history`. The last page includes every run that had ended when it was asked for."""
    if archiver is None:
        return Ok((), {"archive": "", "entries": [], "cursor": 0, "more": False})
    await archiver.flush()
    if archiver.problem or archiver.is_copying:
        raise Unavailable(archiver.problem or archiver.incomplete)
    return Ok((), await archiver.read(archiver.archive.changes, "backup", request.cursors))


class BlobExport:
    """Answers `backup-blobs` in threads, since the store may hang."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._threads = 0
        self._listings: dict[str, Iterator[tuple[str, int]]] = {}

    def answer(self, request: BackupBlobs, location: str) -> Deferred[Any]:
        """`location` is that of the blob store."""
        if self._threads >= MAX_THREADS:
            raise Unavailable("the blob store does not answer: check its mount")
        reply: Deferred[Any] = Deferred()

        def finish(result: Ok | Failure) -> None:
            self._threads -= 1
            if not reply.called:
                reply.callback(result)

        def work() -> None:
            result: Ok | Failure
            try:
                result = Ok((), self._perform(request, location))
            except OSError as problem:
                result = Failure(Unavailable(f"cannot read the blob {request.name}: {problem.strerror}"))
            except Exception:  # noqa: BLE001 - it is passed on
                result = Failure()
            self._reactor.callFromThread(finish, result)

        Thread(target=work, daemon=True).start()
        self._threads += 1
        return reply

    def _perform(self, request: BackupBlobs, location: str) -> dict[str, Any]:
        from dida.blobs.store import HOLD, is_content, store_at

        if not re.fullmatch(r"[0-9a-f-]+", request.id) or (request.action == "read" and not is_content(request.name)):
            raise BadRequest("invalid id or name: use dida backup create")
        files = store_at(location).files
        if request.action == "hold":
            files.touch(HOLD + request.id)
        elif request.action == "release":
            self._listings.pop(request.id, None)
            files.delete(HOLD + request.id)
        elif request.action == "list":
            if request.offset == 0:
                self._listings[request.id] = (each for each in files.sizes() if is_content(each[0]))
                for abandoned in list(self._listings)[:-MAX_LISTINGS]:
                    self._listings.pop(abandoned, None)
            if request.id not in self._listings:
                raise Unavailable("the scheduler has dropped the list of blobs: try again")
            return {"files": list(islice(self._listings[request.id], PAGE))}
        else:
            stream = files.open(request.name)
            if stream is not None:
                with stream:
                    stream.seek(request.offset)
                    return {"data": b64encode(stream.read(PIECE)).decode()}
        return {}
