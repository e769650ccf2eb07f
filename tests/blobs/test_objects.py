"""A bucket as the blob store. The tests on a real server need `make s3`."""

import os
import socket
from datetime import timedelta

import pytest

from dida.blobs import objects
from dida.blobs.objects import Bucket
from dida.blobs.store import FileStore, MissingBlob, chunks_of, prepare
from dida.blobs.sweep import sweep
from dida.errors import Damaged, Unavailable, UserError, plain
from dida.process.clock import time_of_day
from tests.support.buckets import FakeS3
from tools.harness import seaweed
from tools.harness.nodes import free_port

pytest.importorskip("obstore")


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in (seaweed.VARIABLES | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(objects, "RETRY_TIMEOUT", timedelta(seconds=0.2))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if not seaweed.can_start():
        pytest.skip("SeaweedFS runs only in a network namespace: make s3")
    with seaweed.seaweed(tmp_path_factory.mktemp("seaweed")):
        yield


@pytest.fixture
def store(server, variables, monkeypatch, request):
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweed.VARIABLES["AWS_ENDPOINT_URL"])
    return FileStore(Bucket(f"s3://{seaweed.BUCKET}/{request.node.name}/blobs"))


def refusal(call, *arguments):
    with pytest.raises(Unavailable) as caught:
        call(*arguments)
    assert "\n" not in plain(caught.value)
    return plain(caught.value)


@pytest.mark.parametrize("url", ["s3://", "gs://media", "s3://media//a", "s3://media/../a", "s3://me:hidden@media/a"])
def test_a_bad_s3_url_is_refused(url):
    with pytest.raises(UserError, match="give a directory, or s3://BUCKET/PREFIX") as caught:
        prepare(url)
    assert "hidden" not in str(caught.value)


def test_the_s3_extra_is_named_if_it_is_missing(monkeypatch):
    monkeypatch.setattr(objects, "find_spec", lambda name: None)
    with pytest.raises(UserError, match=r"pip install '\.\[s3\]'"):
        prepare("s3://media")


def test_s3_may_be_down_when_a_scheduler_starts():
    assert "cannot connect to http://127.0.0.1:" in refusal(Bucket(prepare("s3://media/a/")).listing)


def test_s3_is_not_asked_without_credentials(monkeypatch):
    monkeypatch.setattr("obstore.store.S3Store", None)
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    problem = refusal(Bucket("s3://media").touch, "a")
    assert "pass_env" in problem and "AWS_METADATA_ENDPOINT for an instance role" in problem


def test_a_bad_s3_endpoint_is_refused(monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "127.0.0.1:1")
    assert "AWS_ENDPOINT_URL must be like" in refusal(Bucket("s3://media").touch, "a")


def test_s3_is_refused_in_a_fork_instead_of_hanging(monkeypatch):
    assert "cannot connect" in refusal((bucket := Bucket("s3://media")).touch, "a")
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 1 << 30)
        assert "in a fork" in refusal(bucket.touch, "a")


def test_a_silent_s3_server_is_given_up(monkeypatch):
    monkeypatch.setattr(objects, "REQUEST_TIMEOUT", timedelta(seconds=0.2))
    monkeypatch.setattr(objects, "RETRY_TIMEOUT", timedelta(seconds=0.1))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert "does not reply in time" in refusal(Bucket("s3://media").touch, "a")


@pytest.mark.long
def test_s3_returns_what_was_stored(store):
    for content in (b"", b"short", os.urandom(2 * objects.UPLOAD_PART_BYTES + 1)):
        with store.open(store.put_file(chunks_of(content), "")) as stream:
            assert stream.read() == content
            stream.seek(len(content) // 2)
            assert stream.read(100) == content[len(content) // 2 :][:100]


@pytest.mark.long
def test_damage_in_s3_is_found(store):
    reference = store.put_file([b"content"], "")
    store.files.write(reference.digest, b"CONTENT")
    with pytest.raises(Damaged, match="is damaged"), store.open(reference) as stream:
        stream.read()
    store.files.delete(reference.digest)
    with pytest.raises(MissingBlob):
        store.open(reference)


@pytest.mark.long
def test_the_sweep_of_s3_leaves_kept_and_foreign_objects(store):
    store.put_file([b"passing"], "")
    kept = store.put_file([b"kept"], "0" * 16)
    store.files.write("partial-report", b"foreign")
    assert sweep(store.files, (), time_of_day(), 60) == 0
    assert sweep(store.files, (), time_of_day() + 1000, 60) == 1
    assert {name[:64] for name in store.files.listing()} == {kept.digest}
    assert store.files.modified("partial-report")


@pytest.mark.long
def test_refusals_of_s3_are_one_line(store, monkeypatch):
    assert "no such bucket" in refusal(Bucket("s3://absent").listing)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "SignatureDoesNotMatch" in refusal(Bucket(store.where).touch, "a")
    assert "403 Forbidden" in refusal(Bucket(store.where).open, "a")


@pytest.mark.parametrize(
    ("status", "body", "advice"),
    [
        (301, b"", "AWS_REGION"),
        (301, b"<Error><Code>PermanentRedirect</Code></Error>", "AWS_REGION"),
        (400, b"<Error><Code>ExpiredToken</Code></Error>", "ExpiredToken"),
        (403, b"", "s3:ListBucket"),
    ],
)
def test_a_refusal_of_s3_says_what_to_check(monkeypatch, status, body, advice):
    with FakeS3() as s3:
        monkeypatch.setenv("AWS_ENDPOINT_URL", s3.url)
        s3.refusal = status, body
        s3.listen()
        assert advice in refusal(Bucket("s3://media").touch, "a")
