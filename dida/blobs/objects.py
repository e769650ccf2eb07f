"""An S3 bucket as the place of a blob store, through obstore. All calls block.

An object's name is the hash of its content, and S3 cannot rename. So a draft is a temporary file on this machine.
"""

from __future__ import annotations

import io
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from importlib.util import find_spec
from typing import IO, TYPE_CHECKING, BinaryIO

from dida.blobs.files import PARTIAL, Draft
from dida.blobs.ranges import RangeReader
from dida.errors import StorageFull, Unavailable, UserError
from dida.text import escape_controls

if TYPE_CHECKING:
    from obstore.store import S3Store

CONNECT_TIMEOUT = timedelta(seconds=5)
REQUEST_TIMEOUT = timedelta(seconds=60)
RETRY_TIMEOUT = timedelta(seconds=10)
"""A request that fails later than this after its first attempt is not repeated."""
PART = 8 * 2**20
"""The bytes of one request of an upload, unless that would take more than MAX_PARTS."""
MAX_PARTS = 10_000
CREDENTIALS = (
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_METADATA_ENDPOINT",),
)
"""The variables of each source of credentials. Without any, obstore would ask an address that nobody has named."""
ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")

_URL = re.compile(r"s3://([a-z0-9][a-z0-9._-]{1,61}[a-z0-9])((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/?", re.ASCII)
_SERVER = re.compile(r"https?://([\w.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?(/[\w./-]*)?", re.ASCII)


class Bucket:
    """The objects under `s3://BUCKET/PREFIX`. Making one sends no request, and raises UserError if it cannot work."""

    def __init__(self, url: str) -> None:
        if (found := _URL.fullmatch(url)) is None:
            shown = escape_controls(re.sub(r"//.*@", "//…@", url))
            raise UserError(f"{shown} is not a blob store: give a directory, or s3://BUCKET/PREFIX")
        if find_spec("obstore") is None:
            raise UserError(f"the blob store {url} needs obstore: pip install '.[s3]' in DIDA's source directory")
        self.where = url
        self._bucket, self._prefix = found[1], found[2].lstrip("/")
        self._store: S3Store | None = None

    def _connect(self) -> S3Store:
        from obstore.store import S3Store

        if not any(all(map(os.environ.get, names)) for names in CREDENTIALS):
            raise Unavailable(
                f"there are no credentials for the blob store {self.where}: set AWS_ACCESS_KEY_ID and"
                ' AWS_SECRET_ACCESS_KEY, and give an isolated operator pass_env=["AWS_*"]'
            )
        name = next(filter(os.environ.__contains__, ENDPOINTS), "")
        if name and not _SERVER.fullmatch(os.environ[name]):
            raise Unavailable(f"cannot use the blob store {self.where}: {name} must be like https://HOST:PORT")
        return S3Store(
            self._bucket,
            prefix=self._prefix or None,
            client_options={
                "allow_http": os.environ.get(name, "").startswith("http://"),
                "connect_timeout": CONNECT_TIMEOUT,
                "timeout": REQUEST_TIMEOUT,
            },
            retry_config={
                "max_retries": 4,
                "retry_timeout": RETRY_TIMEOUT,
                "backoff": {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=2), "base": 2},
            },
        )

    @contextmanager
    def _client(self) -> Iterator[S3Store]:
        from obstore.exceptions import BaseError

        if _first_process() != os.getpid():
            raise Unavailable(
                f"cannot use the blob store {self.where} in a fork of a process that has used it: start processes"
                ' with "spawn", or connect through the gateway'
            )
        try:
            if self._store is None:
                self._store = self._connect()
            yield self._store
        except (BaseError, OSError, ValueError) as problem:
            raise Unavailable(f"cannot use the blob store {self.where}: {_reason(problem)}") from None

    @contextmanager
    def draft(self) -> Iterator[Draft]:
        with _temporary_errors():
            file = tempfile.TemporaryFile()  # noqa: SIM115 - closing it may fail too
        try:
            yield _Draft(self, file)
        finally:
            with suppress(OSError):
                file.close()

    def upload(self, name: str, source: IO[bytes] | bytes, size: int) -> None:
        """Create or replace an object, a few parts at a time."""
        with self._client() as client:
            client.put(name, source, chunk_size=max(PART, size // MAX_PARTS + 1), max_concurrency=2)

    def write(self, name: str, data: bytes) -> None:
        self.upload(name, data, len(data))

    def touch(self, name: str) -> None:
        self.write(name, b"")

    def sync(self) -> None:
        """Do nothing: an object is durable once it is visible."""

    def open(self, name: str) -> BinaryIO | None:
        with self._client() as client, suppress(FileNotFoundError):
            return io.BufferedReader(RangeReader(partial(self._range, name), client.head(name)["size"]))
        return None

    def _range(self, name: str, start: int, end: int) -> bytes:
        with self._client() as client:
            return bytes(client.get_range(name, start=start, end=end))

    def modified(self, name: str) -> float | None:
        with self._client() as client, suppress(FileNotFoundError):
            return client.head(name)["last_modified"].timestamp()
        return None

    def listing(self) -> dict[str, float]:
        with self._client() as client:
            found = client.list_with_delimiter()["objects"]
        # No draft is in the bucket, so an object that is named like one is somebody else's.
        return {it["path"]: it["last_modified"].timestamp() for it in found if not it["path"].startswith(PARTIAL)}

    def delete(self, name: str) -> None:
        with self._client() as client, suppress(FileNotFoundError):
            client.delete(name)


@cache
def _first_process() -> int:
    """Return the id of the process that has obstore's threads. A fork lacks them, and its requests would hang."""
    return os.getpid()


def _reason(problem: Exception) -> str:
    """Return one line for an error of obstore, which has dozens."""
    text = str(problem)
    if "NoSuchBucket" in text:
        return "there is no such bucket: create it"
    if "PermanentRedirect" in text or "incorrectly configured region" in text:
        return "the bucket is in another region: set AWS_REGION"
    if found := re.search(r"<Code>(\w+)</Code>|status code: (40[13] \w+)", text):
        code = re.search(r"<Code>(\w+)</Code>", text) or found
        word = code[code.lastindex or 0]
        rights = ", and allow s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject"
        is_denied = word in ("AccessDenied", "403 Forbidden")
        return f"it replies {word}: check the bucket and the AWS_* variables{rights * is_denied}"
    if "TimedOut" in text:
        return "it does not reply in time"
    if found := re.search(r"(https?://[^/\s]+).*error sending request", text):
        return f"cannot connect to {found[1]}: check the server and AWS_ENDPOINT_URL"
    return escape_controls(text.partition("\n")[0][:300])


@contextmanager
def _temporary_errors() -> Iterator[None]:
    try:
        yield
    except OSError as problem:
        why = (problem.strerror or str(problem)).lower()
        raise StorageFull(f"cannot write a blob's temporary file: {why}: free some space, or set TMPDIR") from None


class _Draft:
    def __init__(self, bucket: Bucket, file: IO[bytes]) -> None:
        self._bucket = bucket
        self._file = file

    def write(self, data: bytes, /) -> None:
        with _temporary_errors():
            self._file.write(data)

    def commit(self, name: str) -> None:
        with _temporary_errors():
            size = self._file.tell()
            self._file.seek(0)
        self._bucket.upload(name, self._file, size)
