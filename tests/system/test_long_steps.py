"""Slow steps on real processes."""

import pytest

import dida
from tests.support.whole import Whole
from tools.harness.nodes import until

pytestmark = pytest.mark.system
OPERATORS = """
import ctypes, os, time
from dida.errors import DidaError

class Neighbour:
    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        with open(input, "a") as calls:
            calls.write("x")
        return self.work(input) or ""

    def work(self, path):
        time.sleep(2)

class HoldsGil(Neighbour):
    timeout = 300

    def work(self, path):
        ctypes.PyDLL(None).sleep(7)

class Quiet(Neighbour):
    timeout = 30

    def work(self, path):
        self.storage.write("quiet", "1")
        time.sleep(4)
        self.storage.write("quiet", "2")

class Swaps(Neighbour):
    retries = 1

    def work(self, path):
        record = self.storage.read("doomed")
        open(path + ".read", "w").close()
        while not os.path.exists(path + ".deleted"):
            time.sleep(0.01)
        for _ in range(200):
            assert self.storage.replace("doomed", record.version, "new") is None
            try:
                record = self.storage.read("doomed")
            except DidaError as problem:
                self.storage.write("found", problem.code)
                assert os.path.getsize(path) == 2, "the retry replays all this"
                return problem.code
        return "spins"
"""


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    made = Whole(tmp_path_factory.mktemp("whole"), storage=("--session-ttl", "3"), scheduler=("--run-deadline", "6"))
    (made.folder / "operators" / "slow.py").write_text(OPERATORS)
    yield made
    made.end()


@pytest.fixture
def d(whole):
    with dida.connect(f"localhost:{whole.port}") as client:
        yield client


@pytest.mark.release
def test_a_step_that_holds_the_gil_runs_once_on_a_lone_worker(whole, d, tmp_path):
    """So do the steps that were running beside it or were sent meanwhile, and the log says what to do."""
    before, holder, during = (tmp_path / name for name in ("before", "holder", "during"))
    runs = [d.run(str(before), ["Neighbour"], deadline=40), d.run(str(holder), ["HoldsGil"])]
    until("it holds the GIL", holder.exists)
    runs.append(d.run(str(during), ["Neighbour"], deadline=40))
    for run in runs:
        run.result(40)
    assert [path.read_text() for path in (before, holder, during)] == ["x"] * 3
    assert 'isolation = "process"' in whole.worker.output


def test_a_quiet_step_keeps_its_journal(d, tmp_path):
    d.run(str(tmp_path / "calls"), ["Quiet"]).result(30)
    assert d.storage.read("quiet").value == "2"


def test_a_swap_that_finds_the_record_deleted_unpins_it(d, tmp_path):
    d.storage.write("doomed", "old")
    run = d.run(str(tmp_path / "calls"), ["Swaps"])
    until("it has read the record", (tmp_path / "calls.read").exists)
    d.storage.delete("doomed")
    (tmp_path / "calls.deleted").touch()
    assert run.result(30).output == "no-such-record"
