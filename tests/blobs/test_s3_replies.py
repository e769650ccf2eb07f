"""A bucket's replies mean what S3 specifies."""

import io
import os
import ssl
import subprocess
from datetime import timedelta

import pytest
from twisted.internet.task import Clock

from dida.blobs import objects
from dida.blobs.objects import Bucket
from dida.errors import Unavailable, plain
from dida.protocols.wire.backups import BackupBlobs
from dida.scheduler.server.backups import MAX_PIECE_BYTES, BlobExport
from tests.support.buckets import FakeS3, error
from tests.support.programs import needs

pytest.importorskip("obstore")

URL = "s3://files/dida"
NAME = "a" * 64
LOOKUPS = {
    "open": lambda bucket: bucket.open(NAME),
    "read_range": lambda bucket: bucket.read_range(NAME, 0, 10),
    "modified": lambda bucket: bucket.modified(NAME),
    "touched": lambda bucket: bucket.touched(NAME),
    "delete": lambda bucket: bucket.delete(NAME),
}
CALLS = LOOKUPS | {
    "read": lambda bucket: bucket.open(NAME).read(),
    "listing": lambda bucket: bucket.listing(),
    "sizes": lambda bucket: list(bucket.sizes()),
    "write": lambda bucket: bucket.write(NAME, b"new"),
    "write in parts": lambda bucket: bucket.write(NAME, bytes(objects.UPLOAD_PART_BYTES + 1)),
}


@pytest.fixture
def unstarted(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(objects, "RETRY_TIMEOUT", timedelta(seconds=0.5))
    monkeypatch.setattr(objects, "FIRST_PAUSE", 0.001)
    with FakeS3() as server:
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def s3(unstarted):
    unstarted.listen()
    return unstarted


def refusal(call):
    with pytest.raises(Unavailable) as caught:
        call(Bucket(URL))
    assert "\n" not in plain(caught.value)
    return plain(caught.value)


@pytest.mark.parametrize("name", LOOKUPS)
def test_only_no_such_key_means_that_an_object_is_absent(s3, name):
    s3.refusal = error(404, "NoSuchKey")
    assert not LOOKUPS[name](Bucket(URL))
    s3.refusal = (404, b"404 page not found\n")
    assert "any proxy" in refusal(LOOKUPS[name])
    s3.refusal = error(404, "NoSuchBucket")
    assert "no such bucket" in refusal(LOOKUPS[name])


def test_an_object_is_found_if_only_its_head_request_went_astray(s3):
    Bucket(URL).write(NAME, b"content")
    s3.refusal = lambda request: request.command == "HEAD" and (404, b"")
    assert Bucket(URL).open(NAME).read() == b"content"


def test_an_old_object_that_a_proxy_hid_is_not_taken_for_a_new_write(s3):
    Bucket(URL).write(NAME, b"old")
    lookups = []

    def refuse(request):
        if request.command == "PUT":
            return error(503, "SlowDown")
        lookups.append(request.command)
        return lookups.count("HEAD") == 1 and (404, b"")

    s3.refusal = refuse
    assert "SlowDown" in refusal(CALLS["write"])


@pytest.mark.parametrize("reply", [error(400, "RequestTimeout"), error(409, "OperationAborted")], ids=["400", "409"])
@pytest.mark.parametrize("name", CALLS)
def test_a_temporary_refusal_is_repeated(s3, name, reply):
    """Each kind of request is refused once. The reply to HEAD then has only the status."""
    Bucket(URL).write(NAME, b"content")
    refused = set()

    def refuse(request):
        kind = request.command, "Range" in request.headers, *sorted(request.query)
        if kind in refused:
            return None
        refused.add(kind)
        return reply

    s3.refusal = refuse
    result = CALLS[name](Bucket(URL))
    assert refused
    sizes = {"delete": [], "write": [3], "write in parts": [objects.UPLOAD_PART_BYTES + 1]}
    assert list(map(len, s3.objects.values())) == sizes.get(name, [7])
    assert result or name in sizes


def test_a_file_whose_upload_is_repeated_is_read_from_its_start_again(s3):
    content = b"start" + bytes(objects.UPLOAD_PART_BYTES)
    refusals = [error(400, "RequestTimeout")]
    s3.refusal = lambda request: request.command == "PUT" and refusals and refusals.pop()
    Bucket(URL).upload(NAME, io.BytesIO(content), len(content))
    assert not refusals
    assert [(each[:5], len(each)) for each in s3.objects.values()] == [(b"start", len(content))]


@pytest.mark.parametrize("name", CALLS)
def test_a_temporary_refusal_that_lasts_is_reported(s3, name):
    s3.refusal = error(409, "OperationAborted")
    assert "keeps replying OperationAborted" in refusal(CALLS[name])


@needs("openssl")
def test_a_private_ca_is_trusted_once_its_file_is_named(unstarted, tmp_path, monkeypatch):
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    for command in (
        f"{new} -keyout ca.key -out ca.pem -subj /CN=ca",
        f"{new} -keyout server.key -out server.pem -subj /CN=localhost -CA ca.pem -CAkey ca.key"
        " -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE",
    ):
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    unstarted.socket = context.wrap_socket(unstarted.socket, server_side=True)
    unstarted.listen()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://localhost:{unstarted.server_port}")

    for name in ("write", "listing"):
        assert "certificate is from an unknown CA: set AWS_CA_BUNDLE" in refusal(CALLS[name])
    for file, problem in (("missing.pem", "no such file"), ("ca.key", "no certificate")):
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / file))
        assert f"AWS_CA_BUNDLE names {tmp_path / file}" in refusal(CALLS["write"])
        assert problem in refusal(CALLS["write"])

    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    Bucket(URL).write(NAME, b"content")
    assert list(unstarted.objects.values()) == [b"content"]

    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{unstarted.server_port}")
    assert "certificate is for another host name" in refusal(CALLS["write"])


def test_a_backup_through_the_scheduler_downloads_each_byte_once(s3):
    size = 9 * MAX_PIECE_BYTES + 1
    Bucket(URL).write(NAME, bytes(size))
    ranges = []
    s3.refusal = lambda request: ranges.append(request.headers.get("Range", "bytes=1-0")[6:].split("-"))
    export = BlobExport(Clock())
    for offset in range(0, size, MAX_PIECE_BYTES):
        assert export._perform(BackupBlobs("read", "1", NAME, offset), URL)["data"]
    assert export._perform(BackupBlobs("read", "1", NAME, size), URL) == {"data": ""}
    assert export._perform(BackupBlobs("read", "1", "b" * 64), URL) == {}
    assert sum(int(last) + 1 - int(first) for first, last in ranges) == size
