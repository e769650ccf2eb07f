"""This code opens all that a release has left on one nearly full disk, and a minute later nothing is missing."""

# ruff: noqa: F811 - the fixtures are imported

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.apps import write
from tests.support.release_daemons import code, daemons, small_disk  # noqa: F401
from tools.harness.nodes import environment, until
from tools.harness.secured import SECURED

pytestmark = [
    pytest.mark.release,
    pytest.mark.system,
    pytest.mark.timeout(600),
    pytest.mark.skipif(SECURED, reason="the daemons have no certificates"),
]

FREE_BYTES = 6 * 2**20
RESULT_BYTES = 70_000
ITEMS = 40
LOST_RECORDS = {f"lost/{number}": f"value{number}" for number in range(5)}
TASKS = """
import os
import dida

@dida.task(retries=0)
def refuse(number: int) -> None:
    raise ValueError(f"number {number}")

@dida.task(retries=0)
def item(number: int) -> str:
    with open("started", "a") as file:
        print(number, file=file)
    return f"{number} {os.urandom(8).hex()}"
"""
FILL = f"""
from operators.upgraded import item, refuse

records = {{f"key/{{number}}": os.urandom(500).hex() for number in range(200)}}
for key, value in records.items():
    d.storage.write(key, value)

failures = {{run.id: f"number {{number}}" for number in range(20) if not succeeds(run := refuse.enqueue(number))}}
results = {{}}
for _ in range(100):
    run = text.enqueue({RESULT_BYTES}, {RESULT_BYTES})
    results[run.id] = run.value()
result = records, failures, results
"""
START_MAP = f"""
from operators.upgraded import item

values = item.options(key="march").map(range({ITEMS}), concurrency=4)
print(json.dumps([next(values) for _ in range({ITEMS // 2})]), flush=True)
os._exit(0)  # a crash, so that the map cancels nothing
"""
RESUME_MAP = f"""
from operators.upgraded import item

result = list(item.options(key="march").map(range({ITEMS}), concurrency=4))
"""
READ = """
def outcome(id):
    try:
        return d.find(id).value()
    except (DidaError, dida.RunFailed) as problem:
        return str(problem)

result = {key: d.storage.read(key).value for key in keys} | {id: outcome(id) for id in ids}
"""


def lose_a_side(daemons, data):
    """Let s1 take updates and lose to a node that has more. It is then alone again, and stopped."""
    winner = daemons.node("storage", "s2", "--replica 2 --data winner")
    options = f"--replica 1 --data {data} --storage 2=s2@localhost:{winner.port}"
    loser = daemons.node("storage", "s1", options)
    winner.kill()
    until("s1 is alone", lambda: len(loser.status()["alive"]) == 1)
    for key, value in LOST_RECORDS.items():
        assert loser.ask(f"write {key} {value}").startswith("ok")
    loser.kill()

    winner = daemons.node("storage", "s2", "--replica 2 --data winner --start-deadline 1 --begin")
    for number in range(20):
        assert winner.ask(f"write won/{number} yes").startswith("ok")
    loser = daemons.node("storage", "s1", options)
    until("s1 has saved its side", lambda: saved_side(data))
    until("s1 has joined the winner", lambda: loser.ask("read won/0").startswith("ok"))

    for node in (winner, loser):
        node.ask_to_end()
        node.wait_end()


def saved_side(data):
    return {file: file.read_bytes() for pattern in ("*.discarded", "orphans-*") for file in data.glob(pattern)}


def moved_results(blobs):
    """Return the files of whole results. An unfinished file has a hyphen in its name."""
    return [file for file in blobs.iterdir() if "-" not in file.name and file.stat().st_size >= RESULT_BYTES]


def count_intact(daemons, records, failures, results):
    found = daemons.run(f"keys, ids = {[*records]}, {[*failures, *results]}\n{READ}")
    return {
        "records": sum(found[key] == value for key, value in records.items()),
        "failures": sum(error in found[id] for id, error in failures.items()),
        "results": sum(found[id] == value for id, value in results.items()),
    }


def restored_records(daemons, backup, folder):
    command = [Path(sys.executable).with_name("dida"), "restore", backup, folder, "--id", "spare"]
    subprocess.run(command, env=environment(), check=True)
    spare = daemons.node("storage", "spare", f"--replica 1 --data {folder}")
    return {key: spare.ask(f"read {key}").split()[1].strip('"') for key in LOST_RECORDS}


@pytest.mark.parametrize("small_disk", ["128m"], indirect=True)
@pytest.mark.parametrize("code", ["0.9.0", "0.10.0"], indirect=True)
def test_an_upgrade_on_a_nearly_full_disk_loses_nothing(daemons, small_disk, tmp_path):
    data, blobs = small_disk / "s1", small_disk / "blobs"
    blobs.mkdir()
    options = f"--data {data}", f"--data {small_disk / 'sc1'} --blobs {blobs}"
    write(tmp_path, {"operators/upgraded.py": TASKS})

    def started_items():
        return sorted(map(int, (tmp_path / "started").read_text().split()))

    lose_a_side(daemons, data)
    saved = saved_side(data)
    backups = [file for file in saved if file.suffix == ".discarded"]
    assert len(backups) == (daemons.release != "0.9.0")
    assert all(key.encode() in saved[data / "orphans-1"] for key in LOST_RECORDS)

    daemons.start(*options)
    stored = daemons.run(FILL)
    until("most results have moved", lambda: len(moved_results(blobs)) > 50)
    first_half = daemons.run(START_MAP)
    everything = count_intact(daemons, *stored)
    assert (everything["records"], everything["failures"]) == (200, 20)
    assert everything["results"] > 70  # 0.9.0 itself drops a few at these limits

    daemons.upgrade()
    assert len(started_items()) < ITEMS
    moved = moved_results(blobs)
    (small_disk / "dump").write_bytes(bytes(shutil.disk_usage(small_disk).free - FREE_BYTES))
    daemons.start(*options)
    time.sleep(60)  # for whatever measures the disk or cleans up periodically

    assert count_intact(daemons, *stored) == everything
    assert all(map(os.path.exists, moved))

    values = daemons.run(RESUME_MAP)
    assert values[: ITEMS // 2] == first_half
    assert [int(value.split()[0]) for value in values] == started_items() == list(range(ITEMS))

    assert saved_side(data) == saved
    for backup in backups:
        assert restored_records(daemons, backup, tmp_path / "restored") == LOST_RECORDS
