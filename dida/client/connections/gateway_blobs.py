"""The blob store as the clients of a gateway reach it: through `/v1/blobs`. All calls block."""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from hashlib import sha256
from http.client import HTTPException, HTTPMessage, HTTPResponse
from types import SimpleNamespace
from typing import Any, BinaryIO, NamedTuple, cast

from dida.base.addresses import Address
from dida.blobs.ranges import MAX_RANGE_BYTES, MIN_BYTES_PER_SECOND, RangeReader
from dida.blobs.references import Reference, parse
from dida.blobs.store import BlobStore, MissingBlob, chunks_of
from dida.client.connections import relay
from dida.client.connections.sockets import Connection, connection_errors
from dida.errors import UNAVAILABLE, Damaged, DidaError, Unavailable
from dida.protocols.security.client import Access

TIMEOUT = 90.0
"""How many seconds a client waits for a silent gateway. A large transfer gets extra time.

This is longer than the gateway's timeout for one small request to the store.
"""


class _Reply(NamedTuple):
    headers: HTTPMessage
    body: bytes


class GatewayStore(BlobStore):
    """A blob store that is accessed through a gateway, with a new HTTP connection for each request."""

    def __init__(self, gateway: Address, access: Access, token: str | None) -> None:
        self.where = f"the blob store of {gateway}"
        self._gateway = gateway
        self._access = access
        self._token = token

    def put_value(self, reference: Reference, content: bytes) -> None:
        self._ask(f"PUT /v1/blobs/{reference}", chunks=chunks_of(content))

    def put_file(self, chunks: Iterable[bytes], token: str) -> Reference:
        hash = sha256()

        def hashed() -> Iterator[bytes]:
            for chunk in chunks:
                hash.update(chunk)
                yield chunk

        reply = self._ask("POST /v1/blobs" + "?keep=true" * bool(token), chunks=hashed())
        with self._errors():
            reference = parse(json.loads(reply.body)["reference"])
        if reference is None or reference.digest != hash.hexdigest():
            raise Unavailable(f"the blob was changed on its way to {self._gateway}: store it again")
        return reference

    def release(self, reference: Reference) -> None:
        self._ask(f"DELETE /v1/blobs/{reference}")

    def is_kept(self, reference: Reference) -> bool:
        try:
            reply = self._get(reference, 0, min(1, reference.size))
        except MissingBlob:
            return False
        return reply.headers.get("Dida-Kept") == "true"

    def stream(self, reference: Reference) -> BinaryIO | None:
        try:
            first = self._range(reference, 0, min(MAX_RANGE_BYTES, reference.size))
        except MissingBlob:
            return None
        return io.BufferedReader(RangeReader(partial(self._range, reference), reference.size, first))

    def _range(self, reference: Reference, start: int, end: int) -> bytes:
        return self._get(reference, start, end).body

    def _get(self, reference: Reference, start: int, end: int) -> _Reply:
        headers = [f"Range: bytes={start}-{end - 1}"] if end > start else []
        return self._ask(f"GET /v1/blobs/{reference}", *headers, timeout=TIMEOUT + (end - start) / MIN_BYTES_PER_SECOND)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with connection_errors(self._gateway, TIMEOUT):
                yield
        except (HTTPException, ValueError, KeyError, TypeError):
            raise Unavailable(f"the reply of {self._gateway} is incomplete, or not that of a gateway") from None

    def _ask(self, line: str, *headers: str, chunks: Iterable[bytes] | None = None, timeout: float = TIMEOUT) -> _Reply:
        """Send an HTTP request with `chunks` as its body, and return the response. Raise a DidaError if it fails."""
        if chunks is not None:
            headers += ("Content-Type: application/octet-stream", "Transfer-Encoding: chunked", "Expect: 100-continue")
        head = relay.head(self._gateway, line, self._token, *headers)
        with (
            closing(Connection(self._gateway, self._access, TIMEOUT, auth=False)) as connection,
            connection.incoming() as reply,
        ):
            with self._errors():
                connection.send(head, timeout)
                is_welcome = chunks is not None and reply.peek(12)[9:12] == b"100"
            if chunks is not None and is_welcome:
                self._send(connection, chunks)
            with self._errors():
                response = HTTPResponse(cast(Any, SimpleNamespace(makefile=lambda mode: reply)))
                response.begin()
                body = response.read()
                if response.status < 300:
                    return _Reply(response.headers, body)
                if response.status == 413 and not body.startswith(b"{"):
                    raise Unavailable(f"a proxy at {self._gateway} refuses so large a blob: raise its limit on bodies")
                problem = json.loads(body)
                code, detail = problem["code"], problem["detail"].removeprefix(problem["code"] + ": ")
        kind = {"no-such-blob": MissingBlob, "damaged": Damaged, UNAVAILABLE: Unavailable}.get(code)
        raise kind(detail) if kind else DidaError(code, detail)

    def _send(self, connection: Connection, chunks: Iterable[bytes]) -> None:
        size = 0
        for chunk in filter(None, chunks):  # an error of the caller's file is not one of the connection
            size += len(chunk)
            with self._errors():
                connection.send(b"%x\r\n%b\r\n" % (len(chunk), chunk), TIMEOUT)
        with self._errors():
            # The gateway now passes the upload on to the store, which may be behind a slow link.
            connection.send(b"0\r\n\r\n", TIMEOUT + size / MIN_BYTES_PER_SECOND)
