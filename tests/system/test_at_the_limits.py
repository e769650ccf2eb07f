"""Small programs that run where something is full, on this code and on the releases that it must not fall behind.

Each test says which releases get it wrong, so the programs are known to reach their limits.
"""

# ruff: noqa: F811 - the fixtures are imported

import os
import shutil

import pytest

from tests.support.release_daemons import code, daemons, small_disk  # noqa: F401
from tools.harness.nodes import until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="the daemons have no certificates")


def test_the_newest_results_are_kept_when_the_packs_are_full_and_there_is_no_blob_store(daemons):
    daemons.start()
    kept = daemons.run("result = sum(map(succeeds, finish(1200, text, 10_000, 4000)[-300:]))")
    assert (kept == 300) == (daemons.release != "0.9.0"), kept


@pytest.mark.release
def test_old_results_leave_room_on_a_small_disk_for_a_task_that_needs_a_blob(daemons, small_disk):
    daemons.start(scheduler=f"--blobs {small_disk}")
    has_room = daemons.run("finish(400, text, 100_000, 100_000)\nresult = succeeds(text.enqueue(10**7, 10**7))")
    assert has_room == (daemons.release != "0.9.0")


@pytest.mark.release
def test_fresh_successes_stay_in_the_ledger_while_failures_fill_it(daemons, tmp_path):
    (blobs := tmp_path / "blobs").mkdir()
    daemons.start(scheduler=f"--blobs {blobs}")
    program = """
finish(80, fail, "x" * 30_000)
finish(30, text, 5000, 5000)
result = time.sleep(3)
"""
    daemons.run(program)
    moved = sum(file.stat().st_size > 1000 for file in blobs.rglob("*") if file.is_file())
    assert (moved == 0) == (daemons.release != "0.9.0"), moved


with_moves = pytest.mark.parametrize(
    "code", ["now", *(pytest.param(name, marks=pytest.mark.release) for name in ("0.9.0", "0.10.0"))], indirect=True
)


@pytest.mark.release
@with_moves
def test_another_file_on_the_disk_deletes_no_stored_result(daemons, small_disk):
    daemons.start(scheduler=f"--blobs {small_disk}")
    program = f"""
oldest = finish(40, text, 70_000, 70_000)[:10]
for _ in range(600):
    if sum(file.stat().st_size >= 70_000 for file in os.scandir("{small_disk}") if "-" not in file.name) >= 10:
        break
    time.sleep(0.1)
else:
    sys.exit("the results have not moved")
open("{small_disk}/dump", "wb").write(bytes(16 * 2**20))
time.sleep(8)  # the disk is measured every five seconds
result = sum(map(succeeds, oldest))
"""
    assert (daemons.run(program) == 10) == (daemons.release != "0.10.0")


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("code", "small_disk"), [("0.9.0", "1g")], indirect=True)
def test_an_upgrade_on_a_small_disk_keeps_every_result_until_a_lower_limit_frees_it(daemons, small_disk, tmp_path):
    (tmp_path / "site/sitecustomize.py").unlink()  # this program runs at the real limits
    storage, scheduler = "--data data", f"--blobs {small_disk}"
    daemons.start(storage, scheduler)
    runs = daemons.run("result = [run.id for run in finish(1000, text, 400_000, 400_000)]")
    count = f"time.sleep(15)\nresult = [sum(succeeds(d.find(id)) for id in {runs}), d.health().notes]"

    def leave_free(mebibytes):
        with open(small_disk / "dump", "ab") as dump:
            dump.write(bytes(max(0, shutil.disk_usage(small_disk).free - mebibytes * 2**20)))

    daemons.upgrade()
    leave_free(767)
    daemons.start(storage, scheduler)
    assert daemons.run(count) == [1000, []]

    leave_free(10)
    kept, (note,) = daemons.run(count)
    assert (kept, "a lower overflow-size frees" in note) == (1000, True)

    daemons.upgrade()
    daemons.start(storage, f"{scheduler} --overflow-size 50")
    until("the space is free", lambda: shutil.disk_usage(small_disk).free > 200 * 2**20)


def test_twenty_runs_meet_in_the_threads_of_asyncio(daemons):
    daemons.start(worker="--executor-threads 32" * (daemons.release not in ("0.8.0", "0.9.0")))
    met = daemons.run("result = sum(map(succeeds, [meet.enqueue(number) for number in range(20)]))")
    assert (met == 20) == (daemons.release != "0.9.0" or os.cpu_count() >= 16), met


with_maps = pytest.mark.parametrize("code", ["now", pytest.param("0.9.0", marks=pytest.mark.release)], indirect=True)


@with_maps
def test_a_map_keeps_the_results_that_fill_the_room_behind_a_slow_item(daemons):
    daemons.start()
    program = """
results = after.map([200] + [0] * 200, [50_000] * 201, concurrency=4, return_exceptions=True)
result = sum(isinstance(each, Exception) for each in results)
"""
    lost = daemons.run(program)
    assert (lost == 0) == (daemons.release != "0.9.0"), lost


@pytest.mark.release
@with_maps
def test_an_item_of_a_map_can_wait_for_more_later_results_than_fit_in_memory(daemons, tmp_path):
    (tmp_path / "site/sitecustomize.py").unlink()  # this program runs at the real limits
    (blobs := tmp_path / "blobs").mkdir()
    daemons.start(scheduler=f"--blobs {blobs}")
    program = "result = sum(map(len, after.map([750] + [0] * 750, [200_000] * 751, concurrency=4)))"
    assert daemons.run(program) == 751 * 200_000


@with_maps
def test_a_map_with_large_results_needs_little_memory(daemons, tmp_path):
    (tmp_path / "site/sitecustomize.py").unlink()  # this program runs at the real limits
    daemons.start()
    program = """
import tracemalloc
list(after.map([0], [0]))
tracemalloc.start()
assert sum(map(len, after.map([201] + [0] * 200, [200_000] * 201, concurrency=4))) == 201 * 200_000
result = tracemalloc.get_traced_memory()[1]
"""
    assert daemons.run(program) < 10 * 2**20


@with_maps
def test_a_map_and_its_resumption_get_through_a_full_backlog(daemons):
    daemons.start(scheduler="--max-backlog 10")
    program = """
keyed = text.options(key="march")
result = [sum(map(len, keyed.map(range(count), [0] * count))) for count in (100, 200)]
"""
    assert daemons.run(program) == [sum(range(100)), sum(range(200))]


def test_a_storage_whose_memory_is_full_keeps_its_records_and_works_again_after_a_delete(daemons):
    daemons.start(storage="--max-memory 100M --data data")
    program = """
written = []
try:
    while len(written) < 1000:
        d.storage.write(f"key/{len(written)}", os.urandom(100_000).hex())
        written.append(f"key/{len(written)}")
except DidaError:
    pass
kept = sum(len(d.storage.read(key).value) == 200_000 for key in written)
for key in written:
    d.storage.delete(key)
result = [10 < len(written) < 1000, kept == len(written), succeeds(text.enqueue(1, 0))]
"""
    assert daemons.run(program) == [True] * 3
