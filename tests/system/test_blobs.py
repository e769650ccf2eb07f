"""Large values on real processes, across failovers and faults of the store."""

import os
from hashlib import sha256

import pytest
from click.testing import CliRunner

from dida.cli.runs import show
from dida.errors import DidaError
from tests.support.apps import write
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem, despite_outages

pytestmark = pytest.mark.system
TASKS = """
import dida

@dida.operator
def make(letter: str) -> bytes:
    return letter.encode() * 2_000_000

@dida.operator(isolation="process")
def isolated(data: bytes) -> int:
    return len(data)

@dida.operator
def same(text: str) -> str:
    return text

@dida.flow
async def holds(flow, letter: str) -> int:
    data = await flow.call(make, letter)
    flow.publish("made", True)
    await flow.signal("go")
    return await flow.call(isolated, data)
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("blobs"), {"tasks.py": TASKS})
    options = {"worker": "--modules tasks", "scheduler": "--blobs blobs --blob-grace 3"}
    with DurableSystem(folder, "s1 w1 w2 sc1 sc2", **options) as made:
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        until("the workers have their operators", lambda: despite_outages(client.operators))
        yield client


def held(system):
    return {name for name in os.listdir(system.folder / "blobs") if len(name) == 64}


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("text", ["x" * 400_000, '"' * 500_000], ids=["plain", "escaped"])
def test_outputs_that_fit_a_line_only_singly_go_to_the_store(d, durable, text):
    assert d.options(durable=durable).run(text, ["same"] * 4).result().output == text
    d.delete_runs(all=True)  # else their results stay in the store


@pytest.mark.release
def test_a_waiting_flow_keeps_its_blobs_and_waits_for_a_damaged_one(system, d):
    run, digest = d.submit("holds", "a"), sha256(b"a" * 2_000_000).hexdigest()
    until("it has the value", lambda: run.published("made"))
    kept = d.blobs.put(b"kept", keep=True)
    (done := d.options(durable=True).submit("make", "r")).result()
    lasting = {sha256(content).hexdigest() for content in (b"kept", b"r" * 2_000_000)}
    d.blobs.put(b"unused")
    system.crash("leader")
    until("the others are swept", lambda: held(system) == {digest, *lasting}, 60)
    (system.folder / "blobs" / digest).write_bytes(b"b" * 2_000_000)
    for worker in ("w1", "w2"):
        system.crash(worker)
    despite_outages(lambda: run.signal("go", key="go"))
    until("its status says why it waits", lambda: "is damaged" in str(run.status()), 60)
    assert d.blobs.put(b"a" * 2_000_000).size == 2_000_000
    assert run.value(60) == 2_000_000
    until("its blob is swept", lambda: held(system) == lasting, 60)
    assert d.find(done.id).result().output == done.result().output
    d.delete_runs(all=True)
    until("only the kept one is left", lambda: held(system) == {sha256(b"kept").hexdigest()}, 60)
    assert kept.open().read() == b"kept"


def test_deleting_a_run_erases_the_blobs_that_no_other_run_names(tmp_path):
    write(tmp_path, {"tasks.py": TASKS})
    system = DurableSystem(tmp_path, "s1 w1 sc1", worker="--modules tasks", scheduler="--blobs blobs")
    with system, system.connect() as d:
        until("the worker has its operators", lambda: despite_outages(d.operators))
        for letter, customer, durable in ("s", "8", True), ("a", "7", True), ("b", "7", False), ("s", "7", True):
            d.options(tags={"customer": customer}, durable=durable).call("make", letter)
        d.delete_runs(tags={"customer": "7"})
        until("only the shared one is left", lambda: held(system) == {sha256(b"s" * 2_000_000).hexdigest()})


def test_an_archived_run_has_its_large_output_for_as_long_as_the_blob_lives(tmp_path):
    write(tmp_path, {"tasks.py": TASKS})
    system = DurableSystem(tmp_path, "s1 w1 sc1", worker="--modules tasks", scheduler="--blobs blobs --keep-runs 2")
    with system, system.connect() as d:
        until("the worker has its operators", lambda: despite_outages(d.operators))
        run, digest = d.submit("make", "a").outcome().id, sha256(b"a" * 2_000_000).hexdigest()
        for _ in range(3):
            d.call("same", "filler")
        assert d.find(run).status()["archived"]
        assert d.find(run).result().output == d.submit("make", "a").result().output
        bare = [run, "-o", "value", "--url", str(d._talk.nodes.schedulers[0])]
        assert CliRunner().invoke(show, bare).output.split() == [d.find(run).result().output]

        (tmp_path / "blobs" / digest).unlink()
        assert "expired" in d.find(run).status().output_problem
        with pytest.raises(DidaError, match="expired"):
            d.find(run).result()
        assert "expired" in str(CliRunner().invoke(show, bare).exception)
        shown = CliRunner().invoke(show, [run, "--url", str(d._talk.nodes.schedulers[0])])
        assert shown.exit_code == 0
        assert digest[:20] in shown.output
