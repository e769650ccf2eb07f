"""Faults of the blob store under `dida up`, with a memory cap: errors are clear, and nothing acknowledged is lost.

Each system has a small disk in its own mount namespace, so its client goes through the gateway.
"""

import base64
import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from hashlib import sha256
from itertools import chain, count, repeat
from pathlib import Path

import httpx
import pytest

import dida
from tests.support.apps import write
from tests.support.buckets import FakeS3
from tools.harness.nodes import environment, free_port, until
from tools.harness.secured import SECURED
from tools.harness.systems import despite_outages

pytestmark = pytest.mark.skipif(SECURED, reason="these systems run without TLS")
MIB = 2**20
DISK, MEMORY = 96 * MIB, 450 * MIB
"""The cap leaves no room for a copy of a value that is over the limit."""
UNSHARE = "unshare", "--map-root-user", "--mount"
TASKS = """
import dida

@dida.operator
def make(letter: str, size: int = 2**20) -> bytes:
    return letter.encode() * size

@dida.operator
async def make_text(size: int) -> str:
    return "t" * size

@dida.operator
def length(data: bytes) -> int:
    return len(data)

@dida.operator
def count(file: dida.Blob) -> int:
    with file.open() as stream:
        return sum(map(len, iter(lambda: stream.read(2**20), b"")))

@dida.operator
def endless(ctx) -> dida.Blob:
    with open("/dev/zero", "rb") as zeros:
        return ctx.blobs.put(zeros)

@dida.flow
async def sends(flow, letter: str, size: int = 2**20) -> int:
    await flow.signal("go")
    return await flow.call(length, letter.encode() * size)

@dida.flow
async def holds(flow, data: bytes) -> int:
    await flow.signal("go")
    return len(data)
"""


class System:
    def __init__(self, folder, pid, url, d):
        self.d, self.url = d, url
        self.disk = Path(f"/proc/{pid}/root{folder}/disk")

    def pids(self):
        return {node["id"]: node["pid"] for node in self.d.status() if "pid" in node}

    def crash(self, *ids):
        """Kill nodes, and wait until `dida up` has replaced them."""
        before = self.pids()
        for id in ids:
            os.kill(before[id], signal.SIGKILL)

        def replaced():
            nodes = despite_outages(self.d.status)
            return {node["id"] for node in nodes if node.get("ready") and node["pid"] != before[node["id"]]}

        until("they are back", lambda: replaced() >= set(ids))

    def fill(self):
        with open(self.disk / "filler", "wb", buffering=0) as filler, pytest.raises(OSError, match="No space left"):
            filler.writelines(repeat(bytes(MIB)))


@contextmanager
def system_in(folder, settings, variables=None):
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"]).returncode:
        pytest.skip("a small disk needs a mount namespace")
    http = free_port()
    write(folder, {"operators/tasks.py": TASKS, "dida.toml": f"storage-nodes = 1\nworker-nodes = 1\n{settings}"})
    (folder / "disk").mkdir()
    script = f'mount -t tmpfs -o size={DISK} tmpfs disk && ulimit -d {MEMORY // 1024} && exec "$@"'
    up = [sys.executable, "-m", "dida.cli.main", "up", "--ports", str(free_port()), "--http", str(http)]
    inherited = {k: v for k, v in environment().items() if not (k.startswith("AWS_") or k.lower().endswith("_proxy"))}
    with open(output := folder / "up.output", "wb") as file:
        process = subprocess.Popen(
            [*UNSHARE, "sh", "-c", script, "sh", *up],
            cwd=folder,
            env=inherited | (variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
        )
    try:
        until("it is up", lambda: f":{http}" in output.read_text() or process.poll() is not None)
        assert process.poll() is None, output.read_text()
        with dida.connect(url := f"http://127.0.0.1:{http}") as d:
            until("the worker has its operators", lambda: despite_outages(d.operators))
            yield System(folder, process.pid, url, d.options(durable=True))
    finally:
        process.terminate()
        process.wait(60)


@pytest.fixture(scope="module")
def own_disk(tmp_path_factory):
    with system_in(tmp_path_factory.mktemp("own"), 'data = "data"\nblobs = "disk/blobs"') as system:
        yield system


def assert_clear(text, *parts):
    assert all(part in text for part in parts) and "\n" not in text and "Traceback" not in text, text


def refusal(call, *arguments):
    with pytest.raises(dida.DidaError) as caught:
        call(*arguments)
    return str(caught.value)


def until_refused(call, problem):
    """Return the results of a function of 0, 1, 2 and so on, up to that problem."""
    results = []
    assert_clear(refusal(results.extend, map(call, count())), problem)
    return results


def says(run, text):
    until(f"its status says: {text}", lambda: text in despite_outages(run.status).get("waiting_for", ""))


def digest(content):
    return sha256(content).hexdigest()


def assert_waits_out(d, letter, problem, repair):
    """Clients and steps fail with that problem, and a flow waits. After the repair all of them go on."""
    content = letter.encode() * MIB
    step, flow = d.submit("make", letter), d.submit("sends", letter)
    flow.signal("go")
    assert_clear(refusal(d.blobs.put, content), problem)
    assert_clear(refusal(d.submit, "length", content), problem)
    assert_clear(step.outcome().reason, problem)
    says(flow, problem)
    repair()
    assert base64.b64decode(step.retry().value(60)) == content
    assert flow.value(60) == d.call("length", content) == MIB


@pytest.mark.release
def test_values_over_the_limit(own_disk):
    """Each is freed when it is refused, or the next one would not fit."""
    d, size, before = own_disk.d, 257 * MIB, own_disk.pids()
    for operator, *arguments in ("sends", "o", size), ("make_text", size), ("make", "o", size), ("make", "p", size):
        run = d.submit(operator, *arguments)
        if operator == "sends":
            run.signal("go")
        assert_clear(run.outcome().reason, "256 MiB", "pass a dida.Blob")
    assert_clear(refusal(d.run, "c" * size, ["length"]), "256 MiB", "pass a dida.Blob")
    assert own_disk.pids() == before


@pytest.mark.release
def test_inputs_that_the_gateway_cannot_take(own_disk):
    for mib, problem in (230, "too little memory"), *[(90, "is full")] * 3:
        body = chain([b'{"operators": ["length"], "input": "'], repeat(b"x" * MIB, mib), [b'"}'])
        headers = {"Content-Type": "application/json"}
        response = httpx.post(f"{own_disk.url}/v1/runs", content=body, headers=headers, timeout=60)
        assert_clear(response.json()["detail"], problem)


def test_a_full_blob_directory(own_disk):
    d = own_disk.d
    kept, earlier = d.blobs.put(b"kept", keep=True), d.submit("make", "e")
    earlier.result()
    own_disk.fill()
    assert kept.open().read() == b"kept"
    assert base64.b64decode(d.find(earlier.id).value()) == b"e" * MIB
    assert_waits_out(d, "f", "is full", (own_disk.disk / "filler").unlink)
    assert not list(own_disk.disk.glob("blobs/partial-*"))


def test_a_directory_that_has_gone(own_disk):
    d, here, away = own_disk.d, own_disk.disk / "blobs", own_disk.disk / "away"
    (earlier := d.submit("make", "g")).result()
    here.rename(away)
    here.mkdir()  # as a mount point remains
    assert_clear(refusal(d.find(earlier.id).value), "does not see the blob store", f"run {earlier.id} has succeeded")
    assert_waits_out(d, "h", "does not see the blob store", lambda: (here.rmdir(), away.rename(here)))
    assert base64.b64decode(d.find(earlier.id).value()) == b"g" * MIB


def test_missing_and_damaged_blobs(own_disk):
    d, cases = own_disk.d, []
    for letter, problem in ("m", "is not in"), ("d", "is damaged"):
        (made := d.submit("make", letter)).result()
        content = letter.encode() * MIB
        cases.append((content, problem, made, d.blobs.put(content), d.submit("holds", content)))
        says(cases[-1][-1], "signal go")
    (own_disk.disk / "blobs" / digest(b"m" * MIB)).unlink()
    (own_disk.disk / "blobs" / digest(b"d" * MIB)).write_bytes(b"d" * (MIB - 1) + b"x")
    own_disk.crash("w1")
    for content, problem, made, blob, flow in cases:
        flow.signal("go")
        assert_clear(refusal(d.find(made.id).value), problem, digest(content))
        assert_clear((step := d.submit("count", blob)).outcome().reason, problem, digest(content))
        says(flow, problem)
        d.blobs.put(content)
        assert step.retry().value(60) == flow.value(60) == MIB


@pytest.mark.release
def test_an_unreachable_bucket(tmp_path):
    pytest.importorskip("obstore")
    with FakeS3() as s3, system_in(tmp_path, 'data = "data"\nblobs = "s3://media/a"', s3.variables) as system:
        assert_waits_out(system.d, "s", f"cannot connect to {s3.url}", s3.listen)


@pytest.mark.release
def test_a_store_that_cannot_be_swept_degrades_the_system(tmp_path):
    with system_in(tmp_path, 'blobs = "disk/blobs"\n[scheduler]\nblob-grace = 1') as system:
        system.d.blobs.put(b"x", keep=True)
        here, away = system.disk / "blobs", system.disk / "away"
        here.rename(away)
        until("it is degraded", lambda: system.d.health().reasons == ("sc1 cannot sweep the blob store",))
        away.rename(here)
        until("it is healthy", lambda: system.d.health().verdict == "healthy")


@pytest.mark.release
def test_a_disk_that_blobs_and_records_share(tmp_path):
    """Blobs leave room for records. If something else takes it, all goes on later. At last only kept blobs remain."""
    with system_in(tmp_path, 'data = "disk/data"\n[scheduler]\nblob-grace = 1\nkeep-runs = 2') as system:
        d, store = system.d, system.disk / "data/blobs"
        waiting = d.submit("holds", b"w" * MIB)
        assert_clear(d.submit("endless").outcome().reason, "is full")
        kept = until_refused(lambda number: d.blobs.put(os.urandom(MIB), keep=True), "is full")

        def record(key):
            d.storage.write(key, "r" * 200_000)
            return key

        written = [record(f"early/{number}") for number in range(20)]
        assert d.call("length", b"small") == 5

        system.fill()
        assert_clear(refusal(d.blobs.put, b"late" * MIB), "is full")
        written += until_refused(lambda number: record(f"late/{number}"), "storage-full")
        assert "the disk of s1 is full" in d.health().reasons
        (system.disk / "filler").unlink()
        for blob in kept[1:]:
            d.blobs.delete(blob)
        until("the sweep has made room", lambda: len(list(store.glob("?" * 64))) == 2)

        system.crash("s1", "sc1", "w1")
        for key in written:
            assert despite_outages(lambda key=key: d.storage.read(key)).value == "r" * 200_000
        despite_outages(lambda: waiting.signal("go", key="go"))
        assert waiting.value(60) == MIB
        assert base64.b64decode(d.call("make", "n")) == b"n" * MIB

        (crashed := store / "partial-of-a-crash").write_bytes(b"x")
        os.utime(crashed, (0, 0))
        for _ in range(25):  # these push the earlier runs out
            d.call("length", b"")
        only = {"dida-blobs", digest(kept[0].open().read())}
        until("only the kept blob is left", lambda: {name[:64] for name in os.listdir(store)} == only)
