"""A blob store for clients that may lack access to its directory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, TypeVar

from dida.blobs.files import AccessDenied
from dida.blobs.references import Reference
from dida.blobs.store import BlobStore

T = TypeVar("T")


class FallbackStore(BlobStore):
    """A blob store that uses the directory, and falls back to the HTTP gateway if access is denied.

    An upload that has already read from its source cannot fall back.
    """

    def __init__(self, directory: BlobStore, gateway: Callable[[], BlobStore]) -> None:
        self.where = directory.where
        self._directory = directory
        self._gateway = gateway

    def _use(self, work: Callable[[BlobStore], T]) -> T:
        try:
            return work(self._directory)
        except AccessDenied:
            pass
        return work(self._gateway())

    def put_value(self, reference: Reference, content: bytes) -> None:
        self._use(lambda store: store.put_value(reference, content))

    def put_file(self, chunks: Iterable[bytes], token: str) -> Reference:
        has_begun = False

        def watched() -> Iterator[bytes]:
            nonlocal has_begun
            has_begun = True
            yield from chunks

        try:
            return self._directory.put_file(watched(), token)
        except AccessDenied:
            if has_begun:  # the gateway would get only the rest of the file
                raise
        return self._gateway().put_file(chunks, token)

    def release(self, reference: Reference) -> None:
        self._use(lambda store: store.release(reference))

    def is_kept(self, reference: Reference) -> bool:
        return self._use(lambda store: store.is_kept(reference))

    def stream(self, reference: Reference) -> BinaryIO | None:
        return self._use(lambda store: store.stream(reference))
