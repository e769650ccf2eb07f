"""A client's use of the blob store: large inputs and outputs, and `Client.blobs`."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, BinaryIO

from dida.blobs.handle import Blob, kept_reference, reference_of
from dida.client.connections.driver import Awaited, Blocking, driven
from dida.client.requests.conversation import Call, Conversation

if TYPE_CHECKING:
    from dida.blobs.store import Source


class _ClientBlobs:
    def __init__(self, talk: Conversation, drive: Callable[[Call[Any]], Any]) -> None:
        self._talk = talk
        self._drive = drive

    @driven
    def put(self, source: Source, *, keep: bool = False) -> Call[Blob]:
        """Store bytes, or the rest of a binary file. With `keep`, it stays until it is deleted, as a record needs."""
        from dida.blobs.store import chunks_of  # slow to import

        chunks, token = chunks_of(source), os.urandom(8).hex() if keep else ""
        return self._talk.with_blobs(lambda store: Blob(str(store.put_file(chunks, token))))

    @driven
    def open(self, blob: Blob) -> Call[BinaryIO]:
        """Return a seekable binary stream of a blob's content. Its reads block, and check the hash."""
        reference = reference_of(blob)
        return self._talk.with_blobs(lambda store: store.open(reference))

    @driven
    def delete(self, blob: Blob) -> Call[None]:
        """Stop keeping a blob. Its content goes once no run names it and the grace period is over."""
        reference = kept_reference(blob)
        return self._talk.with_blobs(lambda store: store.release(reference))


class ClientBlobs(_ClientBlobs, Blocking):
    """The blobs of a system."""


class AwaitedBlobs(_ClientBlobs, Awaited):
    """The blobs of a system."""
