"""Blobs and large values through the gateway, for HTTP clients and for DIDA's own."""

import asyncio
import base64
import json
import os
from hashlib import sha256
from random import Random

import httpx
import pytest

import dida
import dida.aio
from dida.client.connections.gateway_blobs import GatewayStore
from tests.support.whole import Whole
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.system, pytest.mark.skipif(SECURED, reason="test_protected_gateway.py has TLS")]
CODE = """
import hashlib
import dida

@dida.operator
def reverse(data: bytes) -> bytes:
    return data[::-1]

@dida.operator
def tail(data: bytes, skip: int = 0) -> str:
    return hashlib.sha256(data[skip:]).hexdigest()

@dida.operator
def inflate(file: dida.Blob) -> bytes:
    with file.open() as stream:
        return stream.read()

@dida.operator
def remember(ctx, file: dida.Blob) -> None:
    ctx.state.set("avatar", file)
"""
CONTENT = Random(0).randbytes(9 * 2**20 + 1)
DIGEST = sha256(CONTENT).hexdigest()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("blobs")


@pytest.fixture(scope="module")
def url(folder):
    whole = Whole(folder, code=CODE, scheduler=("--blobs", str(folder / "store")))
    gateway, port = whole.start_gateway()
    yield f"http://127.0.0.1:{port}"
    gateway.end()
    whole.end()
    assert "Traceback" not in gateway.output


@pytest.fixture
def http(url):
    with httpx.Client(base_url=url + "/v1", timeout=30) as client:
        yield client


def test_a_file_goes_in_and_out(http):
    reference = http.post("blobs", content=CONTENT, params={"sha256": DIGEST}).json()["reference"]
    assert reference == f"dida-blob:file:{DIGEST}:{len(CONTENT)}"
    assert http.get(f"blobs/{reference}").content == CONTENT
    assert http.head(f"blobs/{reference}").headers["content-length"] == str(len(CONTENT))
    part = http.get(f"blobs/{reference}", headers={"Range": "bytes=5-9"})
    assert (part.status_code, part.content) == (206, CONTENT[5:10])
    assert http.get(f"blobs/{reference}", headers={"Range": f"bytes={len(CONTENT)}-"}).status_code == 416
    body = {"input": {"reference": reference}, "operators": ["inflate"]}
    run = http.post("runs", json=body, headers={"Prefer": "wait=20"}).json()
    assert run["output"] == http.get(f"runs/{run['run']}").json()["output"] == f'"{base64.b64encode(CONTENT).decode()}"'
    brief = http.get(f"runs/{run['run']}", headers={"Prefer": "return=minimal"}).json()
    assert "output" not in brief and http.get(f"blobs/{brief['output_blob']}").content == CONTENT
    assert len(http.get("runs").content) < 10_000


def test_an_upload_with_another_hash_is_not_stored(http, folder):
    before, digest = set(os.listdir(folder / "store")), sha256(b"right").hexdigest()
    assert http.post("blobs", content=b"wrong", params={"sha256": digest}).status_code == 400
    assert http.put(f"blobs/dida-blob:bytes:{digest}:5", content=b"wrong").status_code == 400
    assert http.put(f"blobs/dida-blob:bytes:{digest}:6", content=b"right").status_code == 400
    assert set(os.listdir(folder / "store")) == before
    assert http.get(f"blobs/dida-blob:bytes:{digest}:5").json()["code"] == "no-such-blob"


@pytest.mark.parametrize("word", ["dida-blobs", "..%2Foperators", f"dida-blob:file:{DIGEST}.lease:0", DIGEST])
def test_only_references_are_served(http, word):
    assert {http.request(method, f"blobs/{word}").status_code for method in ("GET", "PUT", "DELETE")} == {400}


def test_other_sites_cannot_upload(http):
    assert http.post("blobs", content=b"a", headers={"Origin": "http://other.example"}).status_code == 403
    assert http.post("blobs", content=b"a", headers={"Content-Type": "text/plain"}).status_code == 415


def test_a_large_text_keeps_the_blobs_that_it_names(http, folder):
    text = f"{' ' * (2**20 - 4)}dida-blob:file:{DIGEST}:1".encode()
    digest = sha256(text).hexdigest()
    assert http.put(f"blobs/dida-blob:text:{digest}:{len(text)}", content=text).status_code == 200
    assert (folder / "store" / f"{digest}.parts").read_text() == DIGEST


def test_clients_use_the_gateway(url, folder):
    with dida.connect(url) as d:
        assert base64.b64decode(d.call("reverse", data=CONTENT)) == CONTENT[::-1]
        assert isinstance(d._drive.blob_access.find(), GatewayStore)
        for content in (b"", CONTENT):
            with (blob := d.blobs.put(content, keep=True)).open() as stream:
                stream.seek(len(content) // 2)
                assert stream.read() == content[len(content) // 2 :]
            assert list(folder.glob("store/*.kept.*"))
            d.blobs.delete(blob)
            assert not list(folder.glob("store/*.kept.*"))

    async def awaited():
        async with await dida.aio.connect(url) as d:
            return await d.call("reverse", data=CONTENT)

    assert base64.b64decode(asyncio.run(awaited())) == CONTENT[::-1]


@pytest.mark.parametrize("size", [10, 5 * 2**20])
def test_damage_is_never_a_complete_response(url, http, folder, size):
    with dida.connect(url) as d:
        blob = d.blobs.put(b"a" * size)
        (file := folder / "store" / sha256(b"a" * size).hexdigest()).write_bytes(b"b" * size)
        with pytest.raises(httpx.HTTPStatusError if size == 10 else httpx.TransportError):
            http.get(f"blobs/{blob.reference}").raise_for_status()
        for content in (b"b" * size, b"a"):
            file.write_bytes(content)
            with pytest.raises(dida.DidaError, match="is damaged"), d.blobs.open(blob) as stream:
                stream.read()
        file.unlink()
        with pytest.raises(dida.DidaError, match="is not in the blob store of"):
            d.blobs.open(blob)


@pytest.mark.parametrize("chunked", [False, True])
@pytest.mark.parametrize("form", ["text", "object"])
def test_a_run_takes_a_large_input(http, chunked, form):
    data = base64.b64encode(CONTENT).decode()
    body = json.dumps({"input": data if form == "text" else {"data": data, "skip": 1}, "operators": ["tail"]}).encode()
    headers = {"Prefer": "wait=20", "Content-Type": "application/json", "Idempotency-Key": f"{chunked}-{form}"}
    for replayed in (None, "true"):
        content = iter([body[:1000], body[1000:]]) if chunked else body
        response = http.post("runs", content=content, headers=headers)
        assert response.json()["output"] == sha256(CONTENT[form == "object" :]).hexdigest()
        assert response.headers.get("Idempotent-Replayed") == replayed


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (400, b'{"input": "LONG'),
        (400, b'["LONG"]'),
        (400, b'{"input": "\xffLONG", "operators": ["tail"]}'),
        (400, b'{"input": ["\xffLONG"], "operators": ["tail"]}'),
        (400, b'{"input": "LONG", "operators": ["tail"], "unknown": 1}'),
        (413, b'{"input": "", "operators": ["LONG"]}'),
    ],
)
def test_a_large_body_is_checked_like_a_small_one(http, status, body):
    content, headers = body.replace(b"LONG", b"x" * 2**21), {"Content-Type": "application/json"}
    assert http.post("runs", content=content, headers=headers).status_code == status


@pytest.mark.parametrize("content", [b"", b"avatar"])
def test_a_record_refuses_a_deleted_blob_through_the_gateway_and_in_a_step(url, content):
    with dida.connect(url) as d:
        kept = d.blobs.put(content, keep=True)
        deleted = d.blobs.put(content, keep=True)
        d.blobs.delete(deleted)
        for give in (lambda blob: d.state.set("avatar", blob), lambda blob: d.call("remember", blob)):
            with pytest.raises((dida.InvalidValue, dida.RunFailed), match="a blob that was deleted"):
                give(deleted)
            give(kept)
            assert d.state.get("avatar", dida.Blob) == kept
            d.state.delete("avatar")


@pytest.mark.parametrize("line", ["DELETE runs?task=none", "POST queues/default/purge", "GET runs"])
def test_a_route_without_a_body_refuses_one(http, line):
    refused = http.request(*line.split(), json={"dry_run": True})
    assert refused.status_code == 400 and "takes no body" in refused.text
    for empty in ("", "{ }", "null"):
        response = http.request(*line.split(), content=empty, headers={"Content-Type": "application/json"})
        assert "takes no body" not in response.text


@pytest.mark.parametrize("empty", ["{}", "null"])
def test_running_a_schedule_takes_an_empty_body(http, empty):
    response = http.post("schedules/absent/run", content=empty, headers={"Content-Type": "application/json"})
    assert response.json() == http.post("schedules/absent/run").json()
