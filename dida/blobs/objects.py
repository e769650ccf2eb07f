"""The S3 backend of the blob store, which uses the obstore library. All calls block.

An object's name is the hash of its content, and S3 cannot rename. So a draft is a temporary file on this machine.

R2 and GCS accept one write a second to a key, and many steps may store the same content at once. But all writes to one
name have the same purpose, so a write that was refused is done as soon as somebody else's has succeeded.

S3 reports times in whole seconds. `touch` therefore writes the exact time into the object.

A bucket with Object Lock requires a checksum with each upload, which not every compatible server supports. So checksums
are sent once the server has asked for one.

Only the error code `NoSuchKey` means that an object is absent. A proxy that has lost its route replies 404 too.
"""

from __future__ import annotations

import io
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from importlib.util import find_spec
from math import inf
from random import SystemRandom
from time import monotonic, sleep, time  # noqa: TID251 - dida.process.clock is in a higher layer
from typing import IO, TYPE_CHECKING, BinaryIO, TypeVar

from dida.base.text import escape_controls
from dida.blobs.files import MTIME_RESOLUTION_SECONDS, PARTIAL_PREFIX, Draft
from dida.blobs.forking import outside_parent
from dida.blobs.ranges import MAX_RANGE_BYTES, MIN_BYTES_PER_SECOND, RangeReader
from dida.blobs.s3_errors import is_absent, is_temporary_refusal, is_transient, needs_body, needs_checksum, reason
from dida.errors import StorageFull, Unavailable, UserError

if TYPE_CHECKING:
    from obstore import GetResult, ObjectMeta
    from obstore.store import ClientConfig, S3Config, S3Store

T = TypeVar("T")

CONNECT_TIMEOUT = timedelta(seconds=5)
REQUEST_TIMEOUT = timedelta(seconds=60)
"""The timeout of one request. A large transfer gets extra time for its size."""
RETRY_TIMEOUT = timedelta(seconds=10)
"""How long a request is repeated while the server is overloaded or cannot be reached."""
PART_RETRY_TIMEOUT = timedelta(minutes=4)
"""How long one part of a multipart upload is retried, which allows for a slow first attempt.

If attempts fail quickly, MAX_RETRIES ends them sooner.
"""
MAX_RETRIES = 20
MAX_REPETITIONS = 5
"""How often a call is repeated after `RequestTimeout` or `OperationAborted`. An upload in parts starts over."""
FIRST_PAUSE = 0.25
MAX_PAUSE = 2.0
"""The longest pause between two attempts at a request, in seconds."""
MIN_REFRESH_SECONDS = 2.0
"""The minimum age of a file's last touch, in seconds, before `refresh` touches the file again."""
UPLOAD_PART_BYTES = 8 * 2**20
"""The size in bytes of one part of an upload. Parts are larger if there would be more than MAX_PARTS."""
MAX_PARTS = 10_000
CONCURRENT_PARTS = 2
CREDENTIALS = (
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_METADATA_ENDPOINT",),
)
"""The environment variables that each source of AWS credentials needs.

One source must be set, or obstore would contact an address that the user has not configured.
"""
ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")

_URL = re.compile(r"s3://([a-z0-9][a-z0-9._-]{1,61}[a-z0-9])((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/?", re.ASCII)
_SERVER = re.compile(r"https?://([\w.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?(/[\w./-]*)?", re.ASCII)


class Bucket:
    """Implements `Files` for the objects under `s3://BUCKET/PREFIX`.

    The constructor sends no request. It raises UserError if the URL is invalid or obstore is not installed.
    """

    def __init__(self, url: str, what: str = "blob store") -> None:
        """`what` describes the bucket's purpose in error messages."""
        self._what = what
        if (found := _URL.fullmatch(url)) is None:
            shown = escape_controls(re.sub(r"//.*@", "//…@", url))
            raise UserError(f"{shown} is not a {what}: give a directory, or s3://BUCKET/PREFIX")
        if find_spec("obstore") is None:
            raise UserError(f"the {what} {url} needs obstore: pip install '.[s3]' in DIDA's source directory")
        self.where = url
        self._bucket, self._prefix = found[1], found[2].lstrip("/")
        self._sends_checksums = False
        self._stores: dict[tuple[timedelta, timedelta | None, bool, bool], S3Store] = {}
        """Cached obstore clients by their settings, since obstore cannot set timeouts for a single request."""

    def _connect(
        self, timeout: timedelta, retry_timeout: timedelta | None, is_upload: bool, checksums: bool
    ) -> S3Store:
        from obstore.store import S3Store

        if not any(all(map(os.environ.get, names)) for names in CREDENTIALS):
            raise Unavailable(
                f"there are no credentials for the {self._what} {self.where}: set AWS_ACCESS_KEY_ID and"
                " AWS_SECRET_ACCESS_KEY, or AWS_METADATA_ENDPOINT for an instance role, and give an isolated operator"
                ' pass_env=["AWS_*"]'
            )
        name = next(filter(os.environ.__contains__, ENDPOINTS), "")
        if name and not _SERVER.fullmatch(os.environ[name]):
            raise Unavailable(f"cannot use the {self._what} {self.where}: {name} must be like https://HOST:PORT")
        config: S3Config = {"checksum_algorithm": "SHA256"} if checksums else {}
        options: ClientConfig = {
            "allow_http": os.environ.get(name, "").startswith("http://"),
            "connect_timeout": CONNECT_TIMEOUT,
            "timeout": timeout,
            "read_timeout": timeout if is_upload else REQUEST_TIMEOUT,  # it also runs while a body is sent
        }
        if bundle := os.environ.get("AWS_CA_BUNDLE"):
            options["root_certificate"] = self._certificates_in(bundle)
        return S3Store(
            self._bucket,
            prefix=self._prefix or None,
            config=config,
            disable_bulk_delete=True,  # not every server has it, and objects are deleted one at a time anyway
            client_options=options,
            retry_config={
                "max_retries": MAX_RETRIES if retry_timeout else 0,
                "retry_timeout": retry_timeout or RETRY_TIMEOUT,
                "backoff": {
                    "init_backoff": timedelta(seconds=FIRST_PAUSE),
                    "max_backoff": timedelta(seconds=MAX_PAUSE),
                    "base": 4,  # each pause is drawn at random, so with a base of 2 they would hardly grow
                },
            },
        )

    def _certificates_in(self, bundle: str) -> bytes:
        where = f"cannot use the {self._what} {self.where}: AWS_CA_BUNDLE names {escape_controls(bundle)}"
        try:
            with open(os.path.expanduser(bundle), "rb") as file:
                certificates = file.read()
        except OSError as problem:
            why = (problem.strerror or str(problem)).lower()
            raise Unavailable(f"{where}, which cannot be read ({why}): correct it") from None
        if b"-----BEGIN CERTIFICATE-----" not in certificates:
            raise Unavailable(f"{where}, which has no certificate: give a file in PEM format")
        return certificates

    @contextmanager
    def _client(self, retry_timeout: timedelta | None, sent: int = 0, received: int = 0) -> Iterator[S3Store]:
        """Yield an obstore client whose timeout allows for `sent` and `received` bytes. Errors become Unavailable.

        Without `retry_timeout`, the client tries each request only once.
        """
        from obstore.exceptions import BaseError

        if _first_process() != os.getpid():
            raise Unavailable(
                f"cannot use the {self._what} {self.where} in a fork of a process that has used it: start processes"
                ' with "spawn", or connect through the gateway'
            )
        try:
            settings = _timeout(sent + received), retry_timeout, sent > MIN_BYTES_PER_SECOND, self._sends_checksums
            if settings not in self._stores:
                self._stores[settings] = self._connect(*settings)
            yield self._stores[settings]
        except (BaseError, OSError, ValueError) as problem:
            raise Unavailable(f"cannot use the {self._what} {self.where}: {reason(problem)}") from None

    @contextmanager
    def draft(self) -> Iterator[Draft]:
        with _temporary_errors():
            file = tempfile.TemporaryFile()  # noqa: SIM115 - closing it may fail too
        try:
            yield _Draft(self, file)
        finally:
            with suppress(OSError):
                file.close()

    @outside_parent
    def upload(self, name: str, source: IO[bytes] | bytes, size: int) -> None:
        """Create or replace an object, a few parts at a time."""
        if size > UPLOAD_PART_BYTES:
            self._put_parts(name, source, max(UPLOAD_PART_BYTES, size // MAX_PARTS + 1))
        else:
            with _temporary_errors():
                data = source if isinstance(source, bytes) else source.read()
            self._put(name, lambda: data)

    def _put_parts(self, name: str, source: IO[bytes] | bytes, part: int) -> None:
        from obstore.exceptions import BaseError

        def put() -> None:
            if not isinstance(source, bytes):
                source.seek(0)
            client.put(name, source, chunk_size=part, max_concurrency=CONCURRENT_PARTS)

        has_checksum = self._sends_checksums
        with self._client(PART_RETRY_TIMEOUT, sent=CONCURRENT_PARTS * part) as client:
            try:
                _repeating(put)
                return
            except BaseError as problem:
                if has_checksum or not needs_checksum(problem):
                    raise
        self._sends_checksums = True
        self._put_parts(name, source, part)

    def _put(self, name: str, content: Callable[[], bytes]) -> None:
        """Write an object in one request, and retry transient errors for up to `RETRY_TIMEOUT`.

        The write also counts as done if another writer writes the object meanwhile.
        """
        from obstore.exceptions import BaseError

        ends = inf
        pause = FIRST_PAUSE
        versions: set[object] = set()
        while True:
            data = content()
            has_checksum = self._sends_checksums
            with self._client(None, sent=len(data)) as client:
                try:
                    client.put(name, data, use_multipart=False)
                    return
                except BaseError as problem:
                    if not has_checksum and needs_checksum(problem):
                        self._sends_checksums = True
                        continue
                    ends = min(ends, monotonic() + RETRY_TIMEOUT.total_seconds())
                    if not is_transient(problem) or monotonic() > ends:
                        raise
            with suppress(Unavailable):
                version = self._version(name)
                if version is not None and versions - {version}:
                    return
                versions.add(version)
            sleep(SystemRandom().uniform(pause / 2, pause))
            pause = min(2 * pause, MAX_PAUSE)

    def _version(self, name: str) -> object:
        """Return a value that changes when an object is written; None if there is no such object."""
        with self._client(None) as client:
            found = _metadata(client, name)
        return None if found is None else (found["e_tag"], found["last_modified"])

    def write(self, name: str, data: bytes) -> None:
        self.upload(name, data, len(data))

    @outside_parent
    def touch(self, name: str) -> None:
        self._put(name, _stamp)

    @outside_parent
    def refresh(self, name: str) -> None:
        with self._client(None) as client:
            if not 0 <= time() - _touched(client, name) < MIN_REFRESH_SECONDS:
                client.put(name, _stamp())

    @outside_parent
    def touched(self, name: str) -> float:
        with self._client(RETRY_TIMEOUT) as client:
            return _repeating(lambda: _touched(client, name))

    def sync(self) -> None:
        """Do nothing: an object is durable once it is visible."""

    def open(self, name: str) -> BinaryIO | None:
        size = self._size(name)
        return None if size is None else io.BufferedReader(RangeReader(partial(self._range, name), size))

    def read_range(self, name: str, start: int, count: int) -> bytes | None:
        size = self._size(name)
        if size is None:
            return None
        end = min(start + count, size)
        return self._range(name, start, end) if start < end else b""

    @outside_parent
    def _size(self, name: str) -> int | None:
        with self._client(RETRY_TIMEOUT) as client:
            found = _repeating(lambda: _metadata(client, name))
        return None if found is None else found["size"]

    @outside_parent
    def _range(self, name: str, start: int, end: int) -> bytes:
        with self._client(RETRY_TIMEOUT, received=MAX_RANGE_BYTES) as client:
            return bytes(_repeating(lambda: client.get_range(name, start=start, end=end)))

    @outside_parent
    def modified(self, name: str) -> float | None:
        with self._client(RETRY_TIMEOUT) as client:
            found = _repeating(lambda: _metadata(client, name))
        return None if found is None else found["last_modified"].timestamp()

    @outside_parent
    def listing(self) -> dict[str, float]:
        with self._client(RETRY_TIMEOUT) as client:
            found = _repeating(client.list_with_delimiter)["objects"]
        # No draft is in the bucket, so an object that is named like one is somebody else's.
        return {
            it["path"]: it["last_modified"].timestamp() for it in found if not it["path"].startswith(PARTIAL_PREFIX)
        }

    def sizes(self) -> Iterator[tuple[str, int]]:
        last: str | None = None
        pages: Iterator[Sequence[ObjectMeta]] | None = None

        def next_page() -> Sequence[ObjectMeta]:
            nonlocal pages
            listing = pages or iter(client.list(offset=last, chunk_size=1000))
            pages = None  # a listing that has failed cannot go on, so a new one begins after the last name
            page = next(listing, ())
            pages = listing
            return page

        with self._client(RETRY_TIMEOUT) as client:
            while page := _repeating(next_page):
                last = page[-1]["path"]
                yield from ((it["path"], it["size"]) for it in page if "/" not in it["path"])

    @outside_parent
    def delete(self, name: str) -> None:
        with self._client(RETRY_TIMEOUT) as client:
            try:
                _repeating(lambda: client.delete(name))
            except FileNotFoundError as problem:
                if not is_absent(problem):
                    raise


@cache
def _first_process() -> int:
    """Return the id of the first process that used obstore.

    Only that process has obstore's threads. In a later fork, requests would hang.
    """
    return os.getpid()


def _timeout(size: int) -> timedelta:
    """Return the timeout for a request of `size` bytes.

    The size is rounded up to a power of two, because each distinct timeout needs its own client.
    """
    if size <= MIN_BYTES_PER_SECOND:
        return REQUEST_TIMEOUT
    return REQUEST_TIMEOUT + timedelta(seconds=2 ** (size - 1).bit_length() / MIN_BYTES_PER_SECOND)


def _stamp() -> bytes:
    return repr(time()).encode()


def _repeating(call: Callable[[], T]) -> T:
    """Make a call of obstore, and repeat it after the temporary refusals that obstore takes for final."""
    from obstore.exceptions import BaseError

    for number in range(MAX_REPETITIONS):
        try:
            return call()
        except BaseError as problem:
            if not is_temporary_refusal(problem):
                raise
        pause = min(FIRST_PAUSE * 2**number, MAX_PAUSE)
        sleep(SystemRandom().uniform(pause / 2, pause))
    return call()


def _get(client: S3Store, name: str) -> GetResult | None:
    """Begin to read an object. Return None if there is no such object."""
    try:
        return client.get(name)
    except FileNotFoundError as problem:
        if is_absent(problem):
            return None
        raise


def _metadata(client: S3Store, name: str) -> ObjectMeta | None:
    """Return an object's size, time and version, or None if there is no such object."""
    from obstore.exceptions import BaseError

    try:
        return client.head(name)
    except (BaseError, FileNotFoundError) as problem:
        if not needs_body(problem):
            raise
    found = _get(client, name)
    return None if found is None else found.meta


def _touched(client: S3Store, name: str) -> float:
    if (found := _get(client, name)) is None:
        return 0.0
    latest = found.meta["last_modified"].timestamp() + MTIME_RESOLUTION_SECONDS
    try:
        return float(bytes(found.bytes()))
    except ValueError:  # release 0.3 writes empty objects
        return latest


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
