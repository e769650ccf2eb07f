"""The examples of flows work as printed. They share one project, to start one system."""

import runpy
import shutil
from contextlib import ExitStack
from importlib.util import find_spec

import pytest

from tests.support.manual import Place, blocks
from tools.harness.engines import DaskCluster
from tools.harness.nodes import ROOT, free_port
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.skipif(SECURED, reason="the examples run without TLS")]

EXAMPLES = [ROOT / "examples" / name for name in ("checkout", "files", "sync")]


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    made = Place(folder := tmp_path_factory.mktemp("examples"))
    for example in EXAMPLES:
        shutil.copytree(example, folder, dirs_exist_ok=True)
    (folder / "dida.toml").write_text("".join(file.read_text() for each in EXAMPLES for file in each.glob("dida.toml")))
    with runpy.run_path(folder / "payment_server.py")["PaymentServer"]() as bank, ExitStack() as stack:
        variables = f"PAYMENTS_URL={bank.url}"
        if find_spec("distributed"):
            stack.callback((dask := DaskCluster(folder, 1)).end)
            variables += f" DIDA_ENGINES=dask={dask.address}"
        made.shell(f"{variables} dida up --detach --data data --storage-nodes 1 --worker-nodes 1 --ports {free_port()}")
        (folder / "dida.toml").unlink()  # or the checkout's deploy would list the other examples' queues
        yield made
        made.shell("dida down")


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.name)
def test_an_example(place, example):
    page = example / "README.md"
    shown = blocks(page, page.read_text().splitlines()[0])
    assert shown
    for block in shown:
        if '"dask"' in block.text:
            pytest.importorskip("distributed", reason="no dask here: make engine")
        place.run(block)


def test_the_sync_is_nightly_and_limited(place):
    listed = place.shell("dida schedule list; dida queue list")
    assert "03:00" in listed and "5/s" in listed


def test_their_own_tests(place):
    assert "4 passed" in place.shell("python -m pytest")
