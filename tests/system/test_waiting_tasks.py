"""Tasks that fill every thread and then wait, on a `dida up` that has none of Linux's own calls."""

import os
import subprocess
import sys

import pytest

import dida
from tools.harness.nodes import ROOT, environment, free_port

THREADS = 4
JOBS = """
import asyncio, os, queue, threading, time
from concurrent.futures import Future, ThreadPoolExecutor
from celery import Celery, chain
import dida

app = Celery("jobs", broker="dida://", backend="dida://")
app.conf.broker_transport = "dida.celery:Transport"
requests = queue.SimpleQueue()
calls = []

def serve():
    while True:
        item, reply = requests.get()
        reply.set_result(price.enqueue(item).value())

threading.Thread(target=serve, daemon=True).start()

@dida.task
def price(item: int) -> int:
    return item

@dida.task(queue="mail")
def mail(item: int) -> int:
    return item

@app.task
def step(item):
    return item

@dida.task
def in_executor(item: int) -> int:
    time.sleep(0.3)
    with ThreadPoolExecutor(2) as pool:
        return max(pool.map(lambda part: price.enqueue(part).value(), [item, item]))

@dida.task
def in_shared_thread(item: int) -> int:
    time.sleep(0.3)
    requests.put((item, reply := Future()))
    return reply.result()

@dida.task
def behind_other_mail(item: int) -> int:
    time.sleep(0.3)
    mail.enqueue(-1)
    time.sleep(0.1)
    return mail.enqueue(item).value()

@dida.task
def polls_a_chain(item: int) -> int:
    time.sleep(0.3)
    result = chain(step.s(item), step.s(), step.s()).delay()
    while not result.ready():
        time.sleep(0.05)
    return result.result

@dida.task
async def in_threads(count: int) -> list[int]:
    def call():
        calls.append(None)
        time.sleep(0.02)
        seen = len(calls)
        calls.pop()
        return seen

    seen = await asyncio.gather(*(asyncio.to_thread(call) for _ in range(count)))
    return [max(seen), min(32, os.cpu_count() + 4)]
"""
CONFIG = f"""
storage-nodes = 1
worker-nodes = 1
[app]
modules = ["jobs"]
celery = "jobs:app"
[worker]
threads = {THREADS}
[queues.mail]
concurrency = 2
"""


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    folder = tmp_path_factory.mktemp("waits")
    (folder / "jobs.py").write_text(JOBS)
    (folder / "dida.toml").write_text(CONFIG)
    variables = environment({"PYTHONPATH": os.pathsep.join([str(ROOT / "tests/support/posix_only"), str(ROOT)])})

    def command(*words):
        program = [sys.executable, "-m", "dida.cli.main", *words]
        done = subprocess.run(program, cwd=folder, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    command("up", "--detach", "--ports", str(free_port()))
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(folder)
            client = dida.connect()
        with client:
            yield client.options(durable=True)
    finally:
        command("down", "--wait", "0")


@pytest.mark.parametrize("task", ["in_executor", "in_shared_thread", "behind_other_mail", "polls_a_chain"])
def test_they_all_end(client, task):
    runs = [client.submit(task, item) for item in range(THREADS + 1)]
    assert [run.value(60) for run in runs] == list(range(THREADS + 1))


def test_the_runs_of_a_task_share_the_size_of_the_default_executor(client):
    for run in [client.submit("in_threads", 40) for _ in range(THREADS)]:
        most, size = run.value(60)
        assert most <= size


def test_the_status_notes_that_the_system_could_not_be_closed(client):
    assert any("open to every local account" in note for note in client.health().notes)
