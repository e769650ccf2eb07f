"""One Celery application for both sides of `benchmarks.celery_rows`. As a program, it sends the load."""

import json
import multiprocessing
import os
import statistics
import sys
import time

from celery import Celery

SENDERS = 4
URL = os.environ.get("BENCH_BROKER", "dida://")
app = Celery("load", broker=URL, backend=URL)
app.conf.broker_transport = "dida.celery:Transport" if URL.startswith("dida") else None


@app.task(name="load.empty")
def empty():
    """Do nothing."""


def send(count):
    """Send tasks, and wait for the last. Nobody wants the others' results."""
    for _ in range(count - 1):
        empty.apply_async(ignore_result=True)
    empty.delay().get(120)


def measure(count):
    """Return the tasks per second, and the medians of `delay` and of `get` in milliseconds."""
    with multiprocessing.get_context("fork").Pool(SENDERS) as pool:
        pool.map(send, [50] * SENDERS, 1)
        began = time.perf_counter()
        pool.map(send, [count] * SENDERS, 1)
        rate = SENDERS * count / (time.perf_counter() - began)
    sent, done = [], []
    for _ in range(max(1, count // 3)):
        began = time.perf_counter()
        result = empty.delay()
        sent.append(time.perf_counter() - began)
        result.get(120)
        done.append(time.perf_counter() - began)
    return {"rate": rate, "delay": 1000 * statistics.median(sent), "get": 1000 * statistics.median(done)}


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
