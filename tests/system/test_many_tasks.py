"""Bulks, maps and their results on real nodes."""

import json
import os
import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

import dida
from tests.support.apps import write
from tools.harness.nodes import environment, free_port, until

pytestmark = pytest.mark.system
CONFIG = """
data = "data"
storage-nodes = 1
worker-nodes = 1
[worker]
threads = 2
processes = 2
[app]
modules = ["jobs"]
[queues.serial]
concurrency = 1
"""
JOBS = """
import asyncio, os, sys, time
import dida

@dida.task
def note(file: str, number: int) -> int:
    with open(file, "a") as notes:
        notes.write(f"{number}\\n")
    return number

@dida.task
def nap(seconds: float) -> float:
    time.sleep(seconds)
    return seconds

@dida.task
def total(count: int) -> float:
    time.sleep(0.2)
    with dida.bulk():
        runs = [nap.enqueue(0) for _ in range(count)]
    return sum(nap.map([0.001] * count)) + len(list(dida.as_completed(runs)))

@dida.task(isolation="pool")
def with_numpy() -> None:
    import numpy

@dida.task(isolation="pool")
def hold(seconds: float) -> None:
    time.sleep(seconds)

def send_bulk(count):
    with dida.bulk():
        runs = [note.options(queue="serial").enqueue("bulk", number) for number in range(count)]
    assert len(list(dida.as_completed(runs))) == count

def send_map(count):
    assert list(note.options(key=f"of {count}").map(["map"] * count, range(count))) == list(range(count))

def use_all():
    assert [round(run.value()) for run in [total.enqueue(3) for _ in range(3)]] == [3] * 3
    slow, quick = nap.enqueue(1), nap.enqueue(0)
    assert list(dida.as_completed([slow, quick])) == [quick, slow]
    with_numpy.enqueue().value()

    async def collect():
        return [each async for each in nap.amap([0.2, 0])]
    assert asyncio.run(collect()) == [0.2, 0]
"""
COMMAND = (sys.executable, "-m", "dida.cli.main")


class Project:
    def __init__(self, folder):
        self.folder = folder

    def dida(self, *words):
        done = subprocess.run([*COMMAND, *words], cwd=self.folder, env=environment(), capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self, call):
        return subprocess.Popen([sys.executable, "-c", f"import jobs; jobs.{call}"], cwd=self.folder, env=environment())

    def notes(self, file):
        return list(map(int, path.read_text().split())) if (path := self.folder / file).exists() else []

    def kill_leader(self):
        with dida.connect(self.url) as d:
            os.kill(next(node["pid"] for node in d.status() if node["role"] == "scheduler"), 9)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    it = Project(write(tmp_path_factory.mktemp("many"), {"dida.toml": CONFIG, "jobs.py": JOBS}))
    it.url = f"localhost:{(port := free_port())}"
    it.dida("up", "--detach", "--ports", str(port))
    yield it
    it.dida("down", "--wait", "0")


def test_they_work_in_scripts_in_coroutines_and_in_tasks_that_fill_all_threads(project):
    assert project.start("use_all()").wait(120) == 0
    assert "OMP_NUM_THREADS" in (project.folder / ".dida/logs/w1.log").read_text()


@pytest.mark.parametrize("count", [600, pytest.param(20_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])])
def test_nothing_is_lost_or_doubled_when_the_leader_and_a_sender_are_killed(project, count):
    for file in ("bulk", "map"):
        (project.folder / file).unlink(missing_ok=True)
    with project.start(f"send_bulk({count})") as bulk, project.start(f"send_map({count})") as first:
        until("both have begun", lambda: project.notes("bulk") and project.notes("map"), 60)
        project.kill_leader()
        until("the map goes on", lambda: len(project.notes("map")) > count // 2, 900)
        first.kill()
        assert project.start(f"send_map({count})").wait(900) == 0
        assert bulk.wait(900) == 0
    assert project.notes("bulk") == list(range(count))
    assert sorted(project.notes("map")) == list(range(count))


SUMMARIES = """
import os, time
from pathlib import Path
import dida

FIXED = False

@dida.task(queue="afternoon", retries=0)
def summarise(path: Path) -> str:
    text = path.read_text()
    while text == "slow" and not os.path.exists("go"):
        time.sleep(0.02)
    if text == "odd" and not FIXED:
        raise ValueError("cannot read it")
    with open("completed", "a") as completed:
        completed.write(path.name + " ")
    return text.upper()

def start():
    files = sorted(Path("files").iterdir())
    print(*summarise.options(key="march").map(files, item_key=str, retry_failed=True, concurrency=12))
"""


FIX = "FIXED = True\n\n@dida.task\ndef fixed() -> None: ..."
"""The new task shows when the workers have loaded it."""


def test_a_batch_survives_an_afternoon(tmp_path):
    texts = {f"files/{number:02}": {2: "odd", 5: "slow"}.get(number, f"t{number}") for number in range(30)}
    config = CONFIG.replace("serial", "afternoon")
    project = Project(write(tmp_path, {"dida.toml": config, "jobs.py": SUMMARIES, **texts}))

    def start():
        command = [sys.executable, "-c", "import jobs; jobs.start()"]
        return subprocess.Popen(command, cwd=tmp_path, env=environment(), stdout=PIPE, stderr=PIPE, text=True)

    def count(phase):
        return len(json.loads(project.dida("runs", "--tag", "map=march", "--phase", phase, "-o", "json"))["runs"])

    project.dida("up", "--detach", "--ports", str(free_port()))
    try:
        errors = start().communicate(timeout=120)[1]
        assert "item 2 of summarise.map, summarise('files/02')" in errors
        assert "dida cancel --tag map=march stops them" in errors

        (tmp_path / "jobs.py").write_text(SUMMARIES.replace("FIXED = False", FIX))
        until("the slow item holds the queue", lambda: count("done") == 4 and count("running") == 1)
        project.dida("queue", "purge", "afternoon")
        assert count("cancelled") >= 6
        until("the fix is loaded", lambda: "fixed" in project.dida("tasks"))

        (tmp_path / "files/01").unlink()
        (tmp_path / "files/00a").write_text("new")
        interrupted = start()
        until("the purged items are back", lambda: count("cancelled") == count("failed") == 0)
        interrupted.send_signal(signal.SIGINT)
        assert "dida cancel --tag map=march stops them" in interrupted.communicate(timeout=120)[1]

        (tmp_path / "go").touch()
        output, errors = start().communicate(timeout=120)
        files = sorted((tmp_path / "files").iterdir())
        assert output.split() == [file.read_text().upper() for file in files], errors
        assert "reuses earlier results" in errors
        assert sorted((tmp_path / "completed").read_text().split()) == sorted(["01", *(file.name for file in files)])
    finally:
        project.dida("down", "--wait", "0")


def test_a_run_blames_no_queue_without_limits_and_is_timed_from_its_start(project):
    with dida.connect(project.url) as d:
        runs = [d.options(durable=True).submit("hold", 600) for _ in range(8)]
        until("the pool is full", lambda: len(d.runs(operator="hold", phase="running").runs) == 2)
        assert runs[-1].status().waiting_for == "a free process of a worker"
        assert {(run.phase, bool(run.began)) for run in d.runs(operator="hold").runs} == {
            ("running", True),
            ("queued", False),
        }
    project.dida("cancel", "--task", "hold")
