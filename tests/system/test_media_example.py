"""The media example gives the right result on a directory and on S3, also when its workers are killed."""

import base64
import hashlib
import json
import os
import random
import shutil
import signal
from contextlib import ExitStack
from importlib.util import find_spec

import pytest

import dida
from tests.support.manual import Place, blocks
from tools.harness import seaweed
from tools.harness.engines import DaskCluster
from tools.harness.nodes import ROOT, free_port, until
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.system, pytest.mark.skipif(SECURED, reason="the examples run without TLS")]

EXAMPLE = ROOT / "examples" / "media"
ELSEWHERE = """
import dida

def double(ctx, clip, file):
    with file.open() as stream:
        return ctx.blobs.put(stream.read() + clip)

@dida.operator(engine="dask")
def on_dask(ctx, clip: bytes, file: dida.Blob) -> tuple[bytes, dida.Blob]:
    return clip[::-1], double(ctx, clip, file)

@dida.operator(isolation="process", pass_env=["AWS_*"])
def isolated(ctx, clip: bytes, file: dida.Blob) -> tuple[bytes, dida.Blob]:
    return clip[::-1], double(ctx, clip, file)

@dida.operator(isolation="process")
def without_secrets() -> bytes:
    return bytes(2**20)
"""


@pytest.fixture(scope="module", params=["directory", pytest.param("s3", marks=pytest.mark.long)])
def place(request, tmp_path_factory):
    made = Place(folder := tmp_path_factory.mktemp("media"), forking=False)
    shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True)
    (folder / "operators/elsewhere.py").write_text(ELSEWHERE)
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        if request.param == "s3":
            if not seaweed.can_start():
                pytest.skip("SeaweedFS runs only in a network namespace: make s3")
            stack.enter_context(seaweed.seaweed(tmp_path_factory.mktemp("seaweed")))
            (folder / "dida.toml").write_text(f'blobs = "s3://{seaweed.BUCKET}/example"')
            for name, value in seaweed.VARIABLES.items():
                patch.setenv(name, value)
        if find_spec("distributed"):
            stack.callback((dask := DaskCluster(folder, 1)).end)
            made.variables["DIDA_ENGINES"] = f"dask={dask.address}"
        made.shell(f"dida up --detach --data data --storage-nodes 1 --ports {free_port()}")
        patch.chdir(folder)
        yield made
        made.shell("dida down")
    shutil.rmtree(folder / "data")


def expected(recording_mib, clip_mib, clips=3):
    noise, recording, trailer = random.Random(recording_mib), hashlib.sha256(), hashlib.sha256()
    starts = [number * recording_mib * 2**20 // clips for number in range(clips)]
    for offset in range(0, recording_mib * 2**20, 2**20):
        recording.update(piece := noise.randbytes(2**20))
        for start in starts:
            part = piece[max(0, start - offset) : max(0, start + clip_mib * 2**20 - offset)]
            trailer.update(part.translate(bytes(range(255, -1, -1))))
    return {"recording": recording.hexdigest()[:12], "trailer": trailer.hexdigest()[:12]}


def test_the_page(place):
    page = EXAMPLE / "README.md"
    place.run(blocks(page, page.read_text().splitlines()[0])[0])


@pytest.mark.parametrize("operator", ["on_dask", "isolated"])
def test_steps_in_other_processes_use_blobs(place, operator):
    if operator == "on_dask":
        pytest.importorskip("distributed", reason="no dask here: make engine")
    clip = os.urandom(2**21)
    with dida.connect() as d:
        backwards, file = d.call(operator, clip=clip, file=d.blobs.put(b"head"))
        assert base64.b64decode(backwards) == clip[::-1]
        with dida.Blob(**file).open() as stream:
            assert stream.read() == b"head" + clip


def test_an_isolated_step_needs_secrets_only_for_a_bucket(place):
    with dida.connect() as d:
        if (place.folder / "data/blobs").exists():
            assert base64.b64decode(d.call("without_secrets")) == bytes(2**20)
        else:
            with pytest.raises(dida.RunFailed, match="pass_env"):
                d.call("without_secrets")


@pytest.mark.release
@pytest.mark.parametrize(("recording_mib", "clip_mib"), [(48, 4), pytest.param(1024, 50, marks=pytest.mark.long)])
@pytest.mark.timeout(900)
def test_workers_are_killed_midway(place, recording_mib, clip_mib):
    def workers():
        nodes = json.loads(place.shell("dida status -o json || true"))["nodes"]
        return [node["pid"] for node in nodes if node["role"] == "worker" and node.get("ready")]

    def has_begun(operator):
        return lambda: any(f"'{operator}'" in str(each) for each in run.children().children)

    with dida.connect() as d:
        pids = until("the workers are ready", lambda: len(found := workers()) == 2 and found, 60)
        run = d.submit("trailer", recording_mib=recording_mib, clip_mib=clip_mib)
        for pid, operator in zip(pids, ("record", "invert"), strict=True):
            until(f"{operator} has begun", has_begun(operator), 300)
            os.kill(pid, signal.SIGKILL)
            assert run.status().phase != "done"
        assert run.value() == expected(recording_mib, clip_mib)
