"""Records and blobs that are read from a real system, and changed only in this process."""

from __future__ import annotations

from collections.abc import Callable
from typing import BinaryIO

from dida.blobs.files import Files
from dida.blobs.references import Reference
from dida.blobs.store import BlobStore, FileStore
from dida.client.storage.operations import route_of
from dida.client.sync import Client
from dida.errors import NoSuchRecord
from dida.protocols.wire.messages import Commit, ListRecords, Read, Request, Update, Versions
from dida.testing.memory import MemoryStorage


class RecordOverlay:
    """Copies each record into memory, with its versions, before the first request that needs it."""

    def __init__(self, source: Client, storage: MemoryStorage) -> None:
        self._source = source
        self._storage = storage
        self._copied: set[str] = set()

    def before_request(self, request: Request) -> None:
        """Copy the records that a request reads or changes from the real system, once each. Raises DidaError."""
        for key in self._keys(request):
            if key not in self._copied:
                try:
                    versions = self._source.storage.call(Versions(key))
                except NoSuchRecord:
                    versions = []
                self._storage.preload(key, versions)
                self._copied.add(key)

    def _keys(self, request: Request) -> list[str]:
        if isinstance(request, Commit):
            return [*request.checks, *request.writes]
        if isinstance(request, ListRecords):
            page = self._source.storage.call(request)
            return [*page.records, *filter(None, [page.next])]
        return [route_of(request)] if isinstance(request, Read | Versions | Update) else []


class BlobOverlay(FileStore):
    """Keeps new blobs in temporary `files`, and reads all others from the store that `source` returns."""

    def __init__(self, files: Files, source: Callable[[], BlobStore]) -> None:
        super().__init__(files)
        self.where = "the system's blob store"
        self._source = source
        self._released: set[Reference] = set()

    def stream(self, reference: Reference) -> BinaryIO | None:
        return super().stream(reference) or self._source().stream(reference)

    def release(self, reference: Reference) -> None:
        self._released.add(reference)

    def is_kept(self, reference: Reference) -> bool:
        return reference not in self._released and (super().is_kept(reference) or self._source().is_kept(reference))
